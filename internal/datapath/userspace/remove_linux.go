package userspace

import (
	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath/steer"
	"github.com/carom-dpr/carom/internal/linux/network"
)

// CountLeftoverFlows returns the number of flows that a router has left in the calling thread's network namespace, and that
// [Remove] would end. If the router still runs or was killed, the redirected ones that have just ended count, too.
func CountLeftoverFlows() (flows int, err error) {
	err = withLeftoverFlows(func(served []dpr.FlowKey, others int, sockets *network.Sockets) error {
		sockets.DetectStoppedServers(served)
		states, err := sockets.SocketStates(served)
		flows = others + countOpen(states)
		return err
	})
	return flows, err
}

// Remove removes what a router has left in the calling thread's network namespace. None may be running there.
func Remove() error {
	// Servers would keep their translated connections. Aborting them is best effort, since not all kernels allow it.
	_ = withLeftoverFlows(func(served []dpr.FlowKey, _ int, sockets *network.Sockets) error {
		translated := make(map[dpr.FlowKey]bool, len(served))
		for _, c := range served {
			translated[c] = true
		}
		_, err := sockets.Abort(func(c dpr.FlowKey) bool { return translated[c] })
		return err
	})
	return steer.Remove()
}

// withLeftoverFlows calls f if a router has left flows, with the sockets of the TCP connections that this host
// serves, and the number of all others.
func withLeftoverFlows(f func(served []dpr.FlowKey, others int, sockets *network.Sockets) error) error {
	tuples, err := steer.LeftoverTuples()
	if err != nil || len(tuples) == 0 {
		return err
	}
	var served []dpr.FlowKey
	flows := pairTuples(tuples)
	for id, flow := range flows {
		if id.proto == dpr.TCP && flow.isServedHere() {
			served = append(served, flow.inner)
		}
	}
	sockets, err := network.OpenSockets(network.BoundInterfaces)
	if err != nil {
		return err
	}
	defer sockets.Close()
	return f(served, len(flows)-len(served), sockets)
}
