package command

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// sampleMask selects the decisions that are timed: one flow in 16, since reading the clock
// twice takes about as long as a decision. The flow's hash selects them, so that no state is
// shared.
const sampleMask = 1<<4 - 1

// A recordingPolicy is a policy whose decisions are remembered, and some of them timed.
type recordingPolicy struct {
	lb.Policy
	service string
	choices *choiceLog
	seconds prometheus.Observer
}

// Build implements lb.Policy.
func (w recordingPolicy) Build(s *lb.Snapshot) lb.Picker {
	return &recordingPicker{w.Policy.Build(s), w, summarizeSnapshot(w.service, w.Policy, s), s.Hosts}
}

type recordingPicker struct {
	lb.Picker
	recordingPolicy
	summary *snapshotSummary
	hosts   []lb.Host
}

// Pick implements lb.Picker.
func (p *recordingPicker) Pick(f lb.Flow, now time.Duration) lb.Choice {
	if f.Conn&sampleMask != 0 {
		c := p.Picker.Pick(f, now)
		p.choices.add(p.summary, p.hosts, f, now, c)
		return c
	}
	began := time.Now()
	c := p.Picker.Pick(f, now)
	p.seconds.Observe(time.Since(began).Seconds())
	p.choices.add(p.summary, p.hosts, f, now, c)
	return c
}

// LocalQuota implements lb.QuotaPicker. It records what the policy saw, since the kernel does not report the
// connections that it serves under the quota.
func (p *recordingPicker) LocalQuota() int {
	picker, hasQuota := p.Picker.(lb.QuotaPicker)
	if !hasQuota {
		return 0
	}
	n := picker.LocalQuota()
	if n > 1 { // the first is the connection of the last choice
		p.choices.addQuota(p.summary, p.hosts)
	}
	return n
}

// parsedPolicy is a policy in use, and the text that it was parsed from.
type parsedPolicy struct {
	spec   string
	policy lb.Policy
}

// wrapPolicies wraps the policies of the settings in recordingPolicy. It keeps the policies in use whose
// text has not changed, since some keep state.
func (r *router) wrapPolicies(s *settings) map[string]parsedPolicy {
	next := make(map[string]parsedPolicy)
	for i := range s.Services {
		service := &s.Services[i]
		current, known := r.policies[service.Name]
		if spec := s.policies[service.Name]; !known || current.spec != spec {
			policy := service.Policy
			if policy == nil {
				policy = policies.LeastConnections{}
			}
			current = parsedPolicy{spec, recordingPolicy{policy, service.Name, &r.choices, &r.history.timing}}
		}
		next[service.Name] = current
		service.Policy = current.policy
	}
	return next
}
