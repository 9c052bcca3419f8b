package bpf

import (
	"sync/atomic"

	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/flow/conntrack"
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

// places implements control.Places for the service with an index in the summary's loads.
type places struct {
	table *natTable
	index uint32
}

// Take is take_place for a SYN of the engine.
func (p places) Take() bool {
	l := &p.table.summary.Loads[p.index]
	if atomic.LoadUint32(&l.Limit) == 0 { // The engine is ahead of the programs in a reload.
		return true
	}
	clock := atomic.LoadUint32(&p.table.summary.WorkClock)
	slot := &l.Opening[clock%workSlots]
	atomic.AddInt32(slot, 1)
	if !p.fits(clock, 0) {
		atomic.AddInt32(slot, -1)
		return false
	}
	atomic.AddInt32(&l.Granted, 1)
	return true
}

func (p places) Await(f func()) (isFree bool) {
	p.table.onFreePlace.Store(&f)
	atomic.StoreUint32(&p.table.summary.Loads[p.index].IsAwaited, 1)
	return p.fits(atomic.LoadUint32(&p.table.summary.WorkClock), 1)
}

// fits reports whether the limit allows one more handshake. uncounted is 1 if that is not in its slot yet, and otherwise 0.
func (p places) fits(clock uint32, uncounted int32) bool {
	l := &p.table.summary.Loads[p.index]
	limit := int32(atomic.LoadUint32(&l.Limit))
	opening := func(age uint32) int32 { return atomic.LoadInt32(&l.Opening[(clock-age)%workSlots]) }
	held := uncounted + opening(0) + opening(1)
	if overdue := opening(2); overdue <= limit/4 {
		held += overdue
	} else {
		held -= conntrack.Overbooking * overdue
	}
	held = max(held, 1)
	for age := range uint32(workTicks) {
		held += atomic.LoadInt32(&l.Stalled[(clock-age)%workSlots])
	}
	return held+atomic.LoadInt32(&l.Connections) <= limit
}

// expirePlaces frees the places of the handshakes that are too old, and forgets the grants whose SYNs were lost.
func (t *natTable) expirePlaces(index, clock uint32) {
	l := &t.summary.Loads[index]
	sumSlots(&l.Stalled, clock, 1)
	if sumSlots(&l.Opening, clock, 1) == 0 {
		atomic.StoreInt32(&l.Granted, 0)
	}
}

// hasPlace is has_place of nat.h.
func (e *datapathNatEntry) hasPlace() bool {
	return e.has(natAssured) && !e.has(natUDP|natServerFIN|natMaybeReset|natReset|natRemoved)
}
