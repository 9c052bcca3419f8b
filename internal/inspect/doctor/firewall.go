package doctor

import (
	"fmt"

	"github.com/carom-dpr/carom/internal/datapath"
)

// examineFirewall adds what keeps this host's own firewall from letting clients leave for peers. Refusals are no fault,
// since the clients may be banned on purpose.
func examineFirewall(f *findings, s datapath.FirewallStats) {
	if s.Unusable != "" {
		f.add("firewall", "", "bad", s.Unusable)
	}
	for _, r := range s.Refusals {
		f.add("firewall", "", "note", fmt.Sprintf("this host's firewall has refused the last %d attempts of clients at port %d of service %s, "+
			"the last from %v, so no peer has got them either: if they should be served, open that port here, also for the time "+
			"when this host's server or container is stopped", r.Flows, r.Port, r.Service, r.LastClient))
	}
}
