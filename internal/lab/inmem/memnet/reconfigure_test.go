package memnet

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestReconfigureRefuses(t *testing.T) {
	withPair(t, func(t *testing.T, p *ring) {
		open := p.redirected()
		was := p.a.Captured()
		key2 := strings.Repeat("02", 16)
		for want, change := range map[string]func(c *node.Config){
			"ID cannot change from a to z":                   func(c *node.Config) { c.ID = "z" },
			"Addr cannot change from 198.18.0.1":             func(c *node.Config) { c.Addr = netip.MustParseAddr("198.18.1.9") },
			"TunnelPort cannot change from 6080":             func(c *node.Config) { c.TunnelPort = 1 },
			"ReportPort cannot change":                       func(c *node.Config) { c.ReportPort = 1 },
			"Interface cannot change from  to x":             func(c *node.Config) { c.Interface = "x" },
			"Interfaces cannot change from [] to":            func(c *node.Config) { c.Interfaces = []string{"x"} },
			"Period cannot change from 200ms to":             func(c *node.Config) { c.Period = time.Second },
			"Pin cannot change from /sys/fs/bpf/carom to /x": func(c *node.Config) { c.Pin = "/x" },
			"MaxFlows cannot change from 4096 to 9":          func(c *node.Config) { c.MaxFlows = 9 },
			"Cluster cannot change":                          func(c *node.Config) { c.Cluster = "blue" },
			"Peers[0]":                                       func(c *node.Config) { c.Peers = []string{""} },
			"every cluster needs a key":                      func(c *node.Config) { c.Keys = nil },
			"another first key in one step":                  func(c *node.Config) { c.Keys = []string{key2} },
			"add the new key after the old one":              func(c *node.Config) { c.Keys = []string{key2, c.Keys[0]} },
			"fewer than 16":                                  func(c *node.Config) { c.Keys = append(c.Keys, "short") },
			"Timeouts.Closing is -1ns":                       func(c *node.Config) { c.Timeouts.Closing = -1 },
			"give it another name":                           func(c *node.Config) { c.Services[0].Proto = dpr.UDP },
			`"www" would take tcp port 80 from "web", which still has`: func(c *node.Config) {
				c.Services[0].Name = "www"
			},
		} {
			cfg := p.a.cfg
			cfg.Services = slices.Clone(cfg.Services)
			cfg.Keys = slices.Clone(cfg.Keys)
			change(&cfg)
			require.ErrorContains(t, p.a.node.Reconfigure(cfg), want)
			require.Equal(t, was, p.a.Captured(), want)
			open.requireEcho()
			p.redirected()
		}
	})
}

// Drain outlasts a change of the configuration; weights and keys reach their users.
func TestReconfigureTellsTheCluster(t *testing.T) {
	withPair(t, func(t *testing.T, p *ring) {
		p.b.node.Drain(node.StopServing)
		p.b.cfg.Weight, p.b.cfg.Services[0].Weight = new(5), new(7)
		p.reconfigure(p.b)
		require.Equal(t, reports.Draining, statusOf(p.b.node).State)
		seen := func() reports.Member { return member(p.a.node, "b") }
		incarnation := seen().Incarnation
		p.await("a knows", func() bool {
			m := seen()
			return m.State == reports.Draining && m.Weight == 5 && m.Services[0].Weight == 7
		})
		require.Equal(t, incarnation, seen().Incarnation, "it is the same incarnation")
		p.b.node.Drain(0)
		first := p.a.cfg.Keys[0]
		for _, ids := range [][]uint8{{1, 2}, {2, 1}, {2}} {
			for _, c := range []*testNode{p.a, p.b} {
				c.cfg.Keys = nil
				for _, id := range ids {
					c.cfg.Keys = append(c.cfg.Keys, map[uint8]string{1: first, 2: strings.Repeat("02", 16)}[id])
				}
				p.reconfigure(c)
			}
			accepted := func(c *testNode) uint64 { return statusOf(c.node).Reports.Accepted }
			ofA, ofB := accepted(p.a), accepted(p.b)
			p.await("they hear each other", func() bool { return accepted(p.a) > ofA+1 && accepted(p.b) > ofB+1 })
			p.redirected()
		}
		require.Zero(t, statusOf(p.a.node).Reports.UnknownKey)
	})
}

// A host whose address is outside the prefixes is still a peer.
func TestAliasPrefixesChange(t *testing.T) {
	withPair(t, func(t *testing.T, p *ring) {
		p.b.cfg.AliasPrefixes = []netip.Prefix{netip.MustParsePrefix("203.0.113.0/24")}
		p.reconfigure(p.b)
		dropped := func() uint64 { return statusOf(p.b.node).Engine.Drops["not-service"] }
		before := dropped()
		p.await("b does not accept a's address", func() bool {
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			conn, err := p.dial(ctx, netip.AddrPortFrom(p.a.cfg.Addr, 80))
			if err == nil { // it stayed: b's reports were late
				conn.Close()
			}
			return dropped() > before
		})
		p.b.cfg.AliasPrefixes = nil
		p.reconfigure(p.b)
		p.redirected()
	})
}
