package dpr

import (
	"strconv"
	"time"
)

// These let a test compare the engine's private types with those of package enginectl.
type (
	Control = control
	Options = options
)

// Late begins a call of Process. The returned function finishes it with the services and
// peers as they are now, even if they change in between.
func (e *Engine) Late(now time.Time) func([]Packet) {
	b := e.start(now)
	return func(pkts []Packet) {
		b.run(pkts)
		e.finish(b)
	}
}

// Predicts processes a packet, and reports whether that needed neither the parser nor a lock.
func (e *Engine) Predicts(p Packet, now time.Time) bool {
	b := e.start(now)
	defer e.finish(b)
	b.hdrs[0].Version = 0
	b.run([]Packet{p})
	return b.hdrs[0].Version == 0
}

// UseNames pretends that the engine has had n services in its life.
func (e *Engine) UseNames(n int) {
	for i := len(e.serviceIndex); i < n; i++ {
		e.serviceIndex[strconv.Itoa(i)] = uint16(i)
	}
}

// Waiting returns the counts of held packets, which let most calls skip a lock.
func (e *Engine) Waiting() [2]int32 { return [2]int32{e.extra.held.Load(), e.extra.ready.Load()} }

// BlockHolding makes calls of Process wait before they hold a fragment.
func (e *Engine) BlockHolding() (unblock func()) {
	e.extra.mu.Lock()
	return e.extra.mu.Unlock
}

// Entries returns the lengths of the flow table and of the NAT table.
func (e *Engine) Entries() [2]int { return [2]int{e.table.Len(), e.nat.Len()} }
