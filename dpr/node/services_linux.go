package node

import (
	"fmt"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/subnet"
	"github.com/carom-dpr/carom/loadinfo/sockmeter"
)

// endpoints returns the endpoints of the initial configuration.
func (l *linux) endpoints() []dpr.Service { return (&setup{Config: l.cfg}).endpoints(nil) }

// metered returns the TCP services whose sockets are counted. Each appears once, with its current ports.
// A removed service keeps its former ports, unless another service now uses them.
func metered(services []dpr.Service) (list []sockmeter.Service) {
	for _, s := range services { // current ones come first
		m := sockmeter.Service{Name: s.Name, Port: s.Port, PortEnd: max(s.Port, s.PortEnd)}
		clash := func(o sockmeter.Service) bool {
			return o.Name == m.Name || o.Port <= m.PortEnd && m.Port <= o.PortEnd
		}
		if s.Name != "" && s.Proto == dpr.TCP && !(s.Removed && slices.ContainsFunc(list, clash)) {
			list = append(list, m)
		}
	}
	return list
}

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
