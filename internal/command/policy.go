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

// watched is a policy whose decisions are remembered, and some of them timed.
type watched struct {
	lb.Policy
	service string
	made    *choices
	seconds prometheus.Observer
}

// Build implements lb.Policy.
func (w watched) Build(s *lb.Snapshot) lb.Picker {
	return &watchedPicker{w.Policy.Build(s), w, newScenery(w.service, w.Policy, s), s.Hosts}
}

type watchedPicker struct {
	lb.Picker
	watched
	scene *scenery
	hosts []lb.Host
}

// Pick implements lb.Picker.
func (p *watchedPicker) Pick(f lb.Flow, now time.Duration) lb.Choice {
	if f.Conn&sampleMask != 0 {
		c := p.Picker.Pick(f, now)
		p.made.add(p.scene, p.hosts, f, now, c)
		return c
	}
	began := time.Now()
	c := p.Picker.Pick(f, now)
	p.seconds.Observe(time.Since(began).Seconds())
	p.made.add(p.scene, p.hosts, f, now, c)
	return c
}

// LocalQuota implements lb.QuotaPicker. It remembers what the policy saw, since the kernel tells nobody of the connections
// that it keeps.
func (p *watchedPicker) LocalQuota() int {
	keeper, isKeeper := p.Picker.(lb.QuotaPicker)
	if !isKeeper {
		return 0
	}
	n := keeper.LocalQuota()
	if n > 1 { // the first is the connection that was just chosen for
		p.made.addQuota(p.scene, p.hosts)
	}
	return n
}

// parsedPolicy is a policy in use, and the text that it was parsed from.
type parsedPolicy struct {
	spec   string
	policy lb.Policy
}

// watch wraps the policies of the settings in watched ones. It keeps the policies in use whose
// text has not changed, since some keep state.
func (r *router) watch(s *settings) map[string]parsedPolicy {
	next := make(map[string]parsedPolicy)
	for i := range s.Services {
		service := &s.Services[i]
		kept, known := r.policies[service.Name]
		if spec := s.policies[service.Name]; !known || kept.spec != spec {
			policy := service.Policy
			if policy == nil {
				policy = policies.LeastConnections{}
			}
			kept = parsedPolicy{spec, watched{policy, service.Name, &r.choices, &r.history.timing}}
		}
		next[service.Name] = kept
		service.Policy = kept.policy
	}
	return next
}
