package node

import (
	"fmt"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/subnet"
)

// endpoints returns the endpoints of the initial configuration.
func (l *linux) endpoints() []dpr.Service { return (&setup{Config: l.cfg}).endpoints(nil) }

// checkInterfaces rejects addresses whose packets would not be captured. The set of interfaces is fixed
// when the node is opened.
func (l *linux) checkInterfaces(services []dpr.Service) error {
	if len(l.cfg.Interfaces) > 0 {
		return nil // trust the operator's list
	}
	have := make(map[int]bool)
	for _, s := range l.endpoints() {
		for _, a := range s.Addrs {
			if ifi, err := interfaceOf("", a); err == nil {
				have[ifi.Index] = true
			}
		}
	}
	for _, s := range services {
		for _, a := range s.Addrs {
			ifi, err := interfaceOf("", a)
			switch {
			case s.Removed, subnet.Is(a): // these need not be on an interface
			case err != nil:
				return fmt.Errorf("service %q: %w", s.Name, err)
			case !have[ifi.Index]:
				return fmt.Errorf("service %q: Addr %v is on %s, where nothing is captured: restart, or name %s in Interfaces",
					s.Name, a, ifi.Name, ifi.Name)
			}
		}
	}
	return nil
}
