package network

import "slices"

// A router that starts when connection tracking has forgotten all holders of a service's slots would never find a
// connection there, and so could not tell that server from one that it cannot see. So each router tells the next at which
// ports it has found connections behind NAT.

// maxNATPorts keeps the checkpoint small if a service has a range of ports.
const maxNATPorts = 256

// NATPorts returns the ports at which a lookup has found a connection behind destination NAT, including those of
// AddNATPorts. It does not wait for lookups. The caller must not change the result.
func (t *Sockets) NATPorts() []uint16 {
	if ports := t.natPorts.Load(); ports != nil {
		return *ports
	}
	return nil
}

// AddNATPorts takes an earlier router's NATPorts. A connection at these that no container has loses its slot, but keeps its flow.
func (t *Sockets) AddNATPorts(ports []uint16) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, port := range ports {
		t.addNATPort(port)
	}
}

// addNATPort needs mu.
func (t *Sockets) addNATPort(port uint16) {
	if ports := t.NATPorts(); len(ports) < maxNATPorts && !slices.Contains(ports, port) {
		t.natPorts.Store(new(append(slices.Clip(ports), port)))
	}
}
