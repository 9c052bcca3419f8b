package spec

import (
	"encoding/json"
	"slices"

	"github.com/carom-dpr/carom/dpr"
)

// A Legacy is the part of a router's checkpoint that says what its flows belong to. The next router may be of another
// release, so the names in JSON must not change. These include the fields of dpr.Service.
type Legacy struct {
	Cluster string `json:"cluster"`
	// Endpoints are the protocols, addresses and ports of the router's services, former ones included. The kernel has
	// tracked only the flows to these. A UDP service is left out while the router learns its sessions after a reload.
	Endpoints []dpr.Service `json:"endpoints"`
}

// FormerServices returns the services in the last router's checkpoint that have endpoints which sp lacks. They may have
// connections, whether a reload has removed them or this restart does. A service whose name now has another protocol is
// left out, since the two cannot run side by side.
func (sp *Spec) FormerServices(checkpoint []byte) (former []Service) {
	var last Legacy
	if json.Unmarshal(checkpoint, &last) != nil || last.Cluster != sp.Cluster {
		return nil
	}
	current := sp.Endpoints(nil)
	for _, e := range last.Endpoints {
		ports := PortRange{First: e.Port, Last: max(e.Port, e.PortEnd)}
		was := Service{Name: e.Name, Proto: e.Proto, Ports: []PortRange{ports}, Addrs: e.Addrs}
		changesProto := func(s Service) bool { return s.Name == was.Name && s.Proto != was.Proto }
		if len(was.EndpointsNotIn(current)) > 0 && !slices.ContainsFunc(sp.Services, changesProto) {
			former = append(former, was)
		}
	}
	return former
}
