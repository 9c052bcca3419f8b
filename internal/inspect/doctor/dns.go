package doctor

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// A Description is what a host tells the doctor about itself. Its reports say too little, for example to tell a mistake
// from NAT or VRRP.
type Description struct {
	Time    time.Time      `json:"time"`
	Has     []netip.Prefix `json:"interface_addrs"`         // the addresses of its interfaces
	Lists   []netip.Addr   `json:"frontends"`               // those of its services, whether it has them or not
	Targets []netip.Addr   `json:"report_targets"`          // where it sends its reports; none with gossip
	MTU     map[string]int `json:"mtu_bytes"`               // that of its route to each peer
	Loss    map[string]int `json:"loss_percent"`            // in percent, for the peers whose paths are lossy
	Refuses []netip.Addr   `json:"refused_addrs,omitempty"` // see status.Status.RefusedAddrs

	Settings []status.CommonSetting   `json:"settings"`
	DryRuns  map[string]status.DryRun `json:"dry_runs"` // by service, for those that it can serve
	Limits   map[string]status.Limit  `json:"limits"`   // see status.Status.Limits; nil from older releases
}

// Describe returns the description of this host.
func Describe(s *status.Status) Description {
	p := Description{Time: time.Now(), Has: network.Prefixes(), Targets: s.Targets, MTU: s.RouteMTU, Settings: s.Settings.Common}
	p.Loss = listLoss(s)
	p.Refuses = s.RefusedAddrs
	p.Limits = s.Limits
	p.DryRuns = make(map[string]status.DryRun)
	for name, service := range s.Services {
		p.Lists = append(p.Lists, service.Addrs...)
		if service.DryRun != nil && s.Weight(name) > 0 {
			p.DryRuns[name] = *service.DryRun
		}
	}
	return p
}

func (p *Description) has(a netip.Addr) bool {
	return slices.ContainsFunc(p.Has, func(own netip.Prefix) bool { return own.Addr() == a })
}

// broadcast returns the broadcast address to which the host sends its reports, if there is one.
func (p *Description) broadcast() (a netip.Addr, ok bool) {
	if i := slices.IndexFunc(p.Targets, func(a netip.Addr) bool { return network.IsBroadcast(a, p.Has) }); i >= 0 {
		return p.Targets[i], true
	}
	return a, false
}

// partialAnswerSize is the number of addresses from which on a DNS answer may list only some of the hosts.
const partialAnswerSize = 8

// A namedHost is a host as far as a name in DNS is concerned.
type namedHost struct {
	reports.Member
	Description // empty if it has not responded
}

func (h *namedHost) hasFrontend(a netip.Addr) bool {
	return subnet.Covered(h.Frontends, a) || subnet.Covered(h.Lists, a)
}

// ExamineName compares a name in DNS with the hosts. described has the descriptions of those that have responded, by ID.
func ExamineName(ctx context.Context, s *status.Status, name string, described map[string]Description) []Finding {
	const what = "name in DNS"
	f := findings{host: s.ID}
	found, err := net.DefaultResolver.LookupNetIP(ctx, "ip", name)
	if err != nil {
		f.addResult(what, err)
		return f.list
	}
	var hosts []namedHost
	for _, m := range s.Members {
		hosts = append(hosts, namedHost{Member: m, Description: described[m.ID]})
	}
	faults, notes := compareName(name, found, hosts)
	if len(notes) > 0 {
		f.add(what, "", "note", strings.Join(notes, "; "))
	}
	if len(faults) > 0 || len(notes) == 0 {
		f.add(what, "", "bad", strings.Join(faults, "; "))
	}
	return f.list
}

// compareName returns what is wrong with the addresses of a name, and what may be.
func compareName(name string, found []netip.Addr, hosts []namedHost) (faults, notes []string) {
	for _, is4 := range []bool{true, false} {
		var family []netip.Addr
		for _, a := range found {
			if a.Unmap().Is4() == is4 {
				family = append(family, a.Unmap())
			}
		}
		if len(family) > 0 {
			isComplete := len(found) < partialAnswerSize
			newFaults, newNotes := compareFamily(name, family, hosts, isComplete)
			faults = append(faults, newFaults...)
			notes = append(notes, newNotes...)
		}
	}
	return faults, notes
}

// compareFamily is compareName for the addresses of one family. A host that the name lacks is a fault only if the
// answer is complete.
func compareFamily(name string, found []netip.Addr, hosts []namedHost, complete bool) (faults, notes []string) {
	running := slices.DeleteFunc(slices.Clone(hosts), func(h namedHost) bool { return h.State == reports.Down })
	cannotBeInAnswer := func(a netip.Addr) bool { return a.Is4() != found[0].Is4() || subnet.Is(a) }
	var unnamed []string   // the hosts that the name lacks
	var additions []string // the advice for each of them
	for _, h := range running {
		own := slices.DeleteFunc(slices.Clone(h.Frontends), cannotBeInAnswer)
		if len(own) > 0 && !slices.ContainsFunc(found, h.hasFrontend) {
			unnamed = append(unnamed, h.ID)
			additions = append(additions, fmt.Sprintf("%s lacks %s of %s: add it", name, joinAddrs(own, " or "), h.ID))
		}
	}
	var translated []netip.Addr
	for _, a := range found {
		if slices.ContainsFunc(running, func(h namedHost) bool { return h.hasFrontend(a) }) {
			continue
		}
		holder := slices.IndexFunc(running, func(h namedHost) bool { return h.has(a) })
		isNear := func(h namedHost) bool {
			return h.hasFrontend(a) || slices.ContainsFunc(h.Has, func(p netip.Prefix) bool { return p.Contains(a) })
		}
		// NAT needs a host that the address could lead to, and a gateway in between.
		mayBeTranslated := len(unnamed) > 0 && !slices.ContainsFunc(hosts, isNear)
		switch {
		case holder >= 0:
			notes = append(notes, fmt.Sprintf("%s includes %v, which %s has but no service lists, so its connections are not balanced: "+
				"add it to addrs, on all hosts if it moves between them", name, a, running[holder].ID))
		case !mayBeTranslated:
			faults = append(faults, fmt.Sprintf("%s includes %v, but no running host has that address: remove it", name, a))
		default:
			translated = append(translated, a)
		}
	}
	if len(translated) > 0 {
		notes = append(notes, fmt.Sprintf("%s includes %s, which no host has: that is right if a gateway translates them to the addresses of %s (NAT), "+
			"which cannot be seen from here", name, joinAddrs(translated, ", "), strings.Join(unnamed, ", ")))
	}
	if len(notes) == 0 && complete { // otherwise the addresses in the notes may lead to those hosts
		faults = append(faults, additions...)
	}
	return faults, notes
}

func joinAddrs(addrs []netip.Addr, between string) string {
	var words []string
	for _, a := range addrs {
		words = append(words, a.String())
	}
	return strings.Join(words, between)
}
