// Package spectest makes specifications for the tests of the packages that package node imports, which cannot resolve a
// node.Config.
package spectest

import (
	"cmp"
	"log/slog"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/lb/policies"
)

// Host describes the host "a" at 192.0.2.1, with the service "web" and one peer. Edit it, and then pass it to Complete.
func Host() spec.Spec {
	return spec.Spec{
		Services:   []spec.Service{{Name: "web", Ports: Ports(80, 80)}},
		Identity:   spec.Identity{ID: "a", Addr: netip.MustParseAddr("192.0.2.1"), TunnelPort: gue.Port, Keys: []string{"00112233445566778899aabbccddeeff"}},
		Reporting:  spec.Reporting{Weight: reports.DefaultWeight, Period: reports.DefaultPeriod, ReportPort: reports.DefaultPort, Peers: []string{"192.0.2.2"}},
		Forwarding: spec.Forwarding{Datapath: spec.Auto, MaxFlows: dpr.DefaultMaxFlows},
		Takeover:   spec.Takeover{TakeoverLimit: 24 * time.Hour},
		Program:    spec.Program{Logger: slog.Default()},
	}
}

// Ports returns one range of ports.
func Ports(first, last uint16) []spec.PortRange { return []spec.PortRange{{First: first, Last: last}} }

// Addrs parses addresses, and panics if one is invalid.
func Addrs(texts ...string) []netip.Addr { return parseAll(texts, netip.MustParseAddr) }

// AddrPorts parses addresses with ports, and panics if one is invalid.
func AddrPorts(texts ...string) []netip.AddrPort { return parseAll(texts, netip.MustParseAddrPort) }

func parseAll[T any](texts []string, parse func(string) T) (list []T) {
	for _, text := range texts {
		list = append(list, parse(text))
	}
	return list
}

// Complete returns a copy with a Keyring. It also fills in what the services leave out, so that a test
// needs to give only their names and ports. It validates nothing but the keys, and panics if these are invalid.
func Complete(sp spec.Spec) *spec.Spec {
	var err error
	if sp.Keyring, err = reports.NewKeyring(sp.Keys...); err != nil {
		panic(err)
	}
	sp.Services = slices.Clone(sp.Services)
	for i := range sp.Services {
		service := &sp.Services[i]
		service.Proto = cmp.Or(service.Proto, dpr.TCP)
		service.Weight = cmp.Or(service.Weight, sp.Weight)
		if len(service.Addrs) == 0 {
			service.Addrs = []netip.Addr{sp.Addr}
		}
		if service.Policy == nil {
			service.Policy = policies.LeastConnections{}
		}
	}
	return &sp
}
