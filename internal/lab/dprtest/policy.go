package dprtest

import (
	"time"

	"github.com/carom-dpr/carom/lb"
)

// SendTo is a policy that sends every connection to the named host, as long as it is eligible.
type SendTo string

// Build implements [lb.Policy].
func (p SendTo) Build(s *lb.Snapshot) lb.Picker {
	for i := range s.Hosts {
		if h := &s.Hosts[i]; h.ID == string(p) && h.Eligible() && !s.Hosts[i].IsLocal() {
			return always(lb.Choice{Action: lb.Redirect, Host: i})
		}
	}
	return always{}
}

type always lb.Choice

func (a always) Pick(lb.Flow, time.Duration) lb.Choice { return lb.Choice(a) }
