package choices

import (
	"reflect"
	"slices"
	"time"

	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// sampleMask selects the decisions that are timed: one flow in 16, since reading the clock
// twice takes about as long as a decision. The flow's hash selects them, so that no state is
// shared.
const sampleMask = 1<<4 - 1

// ByValue returns the value that a policy points to, if that value is itself a policy of package policies. Otherwise it
// returns its argument. A program may write &policies.Stay{} for policies.Stay{}, so whoever looks at a policy's type
// calls ByValue first.
func ByValue(p lb.Policy) lb.Policy {
	pointer := reflect.ValueOf(p)
	if pointer.Kind() != reflect.Pointer || pointer.IsNil() {
		return p
	}
	target := pointer.Type().Elem()
	isReadyMade := target.PkgPath() == reflect.TypeFor[policies.Stay]().PkgPath()
	if !isReadyMade || !target.Implements(reflect.TypeFor[lb.Policy]()) {
		return p
	}
	return pointer.Elem().Interface().(lb.Policy)
}

// A Pricing says which peers have a price.
type Pricing uint8

// The kinds of pricing.
const (
	PriceFar     Pricing = iota // the default
	PriceNone                   // policies.IgnorePrice
	PriceRelayed                // policies.PriceRelayed
)

// UnwrapPricing returns a policy without the wrapper that chooses its pricing, and that pricing.
func UnwrapPricing(policy lb.Policy) (lb.Policy, Pricing) {
	switch wrapper := ByValue(policy).(type) {
	case policies.IgnorePrice:
		return wrapper.Policy, PriceNone
	case policies.PriceRelayed:
		return wrapper.Policy, PriceRelayed
	}
	return policy, PriceFar
}

// Chooser returns, by value, the policy that chooses within its wrappers. These only change prices or hold back redirects,
// except for a policies.Spillover. That makes redirects of its own, so it is a chooser itself.
func Chooser(policy lb.Policy) lb.Policy {
	if inner, pricing := UnwrapPricing(policy); pricing != PriceFar {
		return Chooser(inner)
	}
	if slow, _ := policy.(*policies.SlowStart); slow != nil {
		return Chooser(slow.Policy)
	}
	return ByValue(policy)
}

// IsDryRun reports whether a service with this policy is only measured, and never redirected.
func IsDryRun(policy lb.Policy) bool {
	_, stays := Chooser(policy).(policies.Stay)
	return stays
}

// Recording returns a policy that chooses like the given one, and tells the log what it saw.
func (c *Log) Recording(service string, p lb.Policy) lb.Policy {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.quotas[service] == nil {
		c.quotas[service] = new(view)
	}
	return recordingPolicy{p, c.quotas[service], c}
}

// A recordingPolicy is a policy whose decisions are remembered, and some of them timed.
type recordingPolicy struct {
	lb.Policy
	quota   *view // guarded by the lock of choices
	choices *Log
}

// Build implements lb.Policy.
func (w recordingPolicy) Build(s *lb.Snapshot) lb.Picker {
	return &recordingPicker{
		Picker:          w.Policy.Build(s),
		recordingPolicy: w,
		summary:         summarizeSnapshot(w.Policy, s),
		hosts:           s.Hosts,
	}
}

type recordingPicker struct {
	lb.Picker
	recordingPolicy
	summary *snapshotSummary
	hosts   []lb.Host
}

// Pick implements lb.Picker.
func (p *recordingPicker) Pick(f lb.Flow, now time.Duration) lb.Choice {
	var made lb.Choice
	if f.Conn&sampleMask != 0 {
		made = p.Picker.Pick(f, now)
	} else {
		began := time.Now()
		made = p.Picker.Pick(f, now)
		p.choices.addTime(time.Since(began))
	}
	seen := p.summary.look(p.hosts, now-p.summary.clock, made)

	// The engine may ask several times about one connection, so only its own choice makes an entry.
	p.choices.addPick(f.Conn, &seen)
	return made
}

// LocalQuota implements lb.QuotaPicker. It records what the policy saw, for the connections that the kernel serves
// under the quota.
func (p *recordingPicker) LocalQuota() int {
	picker, hasQuota := p.Picker.(lb.QuotaPicker)
	if !hasQuota {
		return 0
	}
	n := picker.LocalQuota()
	if n > 1 { // a quota of 1 covers only the connection that Pick has just recorded
		seen := p.summary.look(p.hosts, time.Since(p.summary.built), lb.Choice{})
		p.choices.mu.Lock()
		defer p.choices.mu.Unlock()
		*p.quota = seen
	}
	return n
}

// Buckets are upper limits for the duration of a choice, in seconds. They cover policies that compare two to a
// thousand hosts. Anything slower is a fault.
var Buckets = [...]float64{50e-9, 100e-9, 200e-9, 500e-9, 1e-6, 2e-6, 5e-6, 10e-6, 100e-6, 1e-3}

func (c *Log) addTime(d time.Duration) {
	i, _ := slices.BinarySearch(Buckets[:], d.Seconds())
	c.timed[i].Add(1)
	c.nanos.Add(uint64(d))
}

// Timing returns how many choices were timed, how long they took together, and how many took no longer than each
// of the Buckets.
func (c *Log) Timing() (count uint64, sum time.Duration, upTo map[float64]uint64) {
	upTo = make(map[float64]uint64)
	for i, limit := range Buckets {
		count += c.timed[i].Load()
		upTo[limit] = count
	}
	return count + c.timed[len(Buckets)].Load(), time.Duration(c.nanos.Load()), upTo
}
