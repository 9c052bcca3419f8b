package bpf

import (
	"sync/atomic"

	"github.com/carom-dpr/carom/internal/datapath"
)

// This file is the router's side of limit.h.

// setLimits tells the programs the limits of the services. The caller holds Datapath.mu.
func (t *natTable) setLimits(services map[string]datapath.Treatment) {
	for name, treatment := range services {
		if index := t.loadIndex(name); index != 0 { // Index 0 is shared by all services that have none.
			atomic.StoreUint32(&t.summary.Loads[index].Limit, uint32(treatment.MaxConnections))
		}
	}
}

// takePlace is take_place for a SYN of the engine, whose service has an index in the summary's loads.
func (t *natTable) takePlace(index uint32) bool {
	l := &t.summary.Loads[index]
	limit := int32(atomic.LoadUint32(&l.Limit))
	if limit == 0 { // The engine is ahead of the programs in a reload.
		return true
	}
	clock := atomic.LoadUint32(&t.summary.WorkClock)
	slot := func(age uint32) *int32 { return &l.Opening[(clock-age)%workSlots] }

	atomic.AddInt32(slot(0), 1)
	held := int32(1)
	if overdue := atomic.LoadInt32(slot(2)); overdue <= limit/4 {
		held = atomic.LoadInt32(slot(0)) + atomic.LoadInt32(slot(1)) + overdue
	}
	if held+atomic.LoadInt32(&l.Connections) > limit {
		atomic.AddInt32(slot(0), -1)
		return false
	}
	atomic.AddInt32(&l.Granted, 1)
	return true
}

// expirePlaces frees the places of the handshakes that are too old, and forgets the grants whose SYNs were lost.
func (t *natTable) expirePlaces(index, clock uint32) {
	if l := &t.summary.Loads[index]; sumSlots(&l.Opening, clock, 1) == 0 {
		atomic.StoreInt32(&l.Granted, 0)
	}
}

// hasPlace is has_place of nat.h.
func (e *datapathNatEntry) hasPlace() bool {
	return e.has(natAssured) && !e.has(natUDP|natServerFIN|natMaybeReset|natReset|natRemoved)
}
