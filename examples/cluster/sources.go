package main

import (
	"net/netip"
	"sync"
)

// A sourceCheck counts the SYN-ACKs that reach a client from an address that it has not dialled.
type sourceCheck struct {
	mu      sync.Mutex
	dialled map[dialledAddr]bool
	wrong   int
}

// A dialledAddr is a client's port and an address that it dialled from there. If a port was used again
// there are several, and all are valid, since replies to earlier dials may be late.
type dialledAddr struct {
	port uint16
	addr netip.Addr
}

func (c *sourceCheck) recordDial(clientPort uint16, to netip.Addr) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.dialled == nil {
		c.dialled = make(map[dialledAddr]bool)
	}
	c.dialled[dialledAddr{clientPort, to.Unmap()}] = true
}

func (c *sourceCheck) checkSynAck(clientPort uint16, from netip.Addr) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.dialled[dialledAddr{clientPort, from.Unmap()}] {
		c.wrong++
	}
}

func (c *sourceCheck) countWrongSources() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.wrong
}
