//go:build race

package node

import (
	"context"
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/header"
	"github.com/carom-dpr/carom/internal/pairwise"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
)

func TestSignsPairwise(t *testing.T) {
	s, now, m := new(stub).node(t).signs, time.Now(), &loadinfo.Member{ID: "b"}
	pairwise.After(func() { clear(s.of) },
		func() { s.heard("b", now) },
		func() { s.refused("b", now) },
		func() { s.started("b", true) },
		func() { s.leave("b") },
		func() { s.left("b") },
		func() { s.silence(m) },
		func() { s.expected("b") },
		func() { s.reportedMissing("b", false) },
		func() { s.silent("b") },
		func() { s.look(now, time.Second) },
		func() { s.begin("b") },
		func() { s.end("b") },
		func() { s.missing("b") },
		func() { s.markIfDead(m, 0, now) },
		func() { s.represented("b", true, 0) },
		func() { s.worked(now) },
		func() { s.expire([]loadinfo.Member{*m}, now) },
		func() { s.dead("b") },
		func() { s.setOff(true, now, 0) },
		func() { s.cutOff() },
		func() { s.backWithoutRouter("b", 0) },
		func() { s.alive("b") },
		func() { s.justAnswered("b", time.Second) },
	)
}

func TestClaimsPairwise(t *testing.T) {
	var c *claims
	r := loadinfo.Report{ID: "b", Node: addrPorts("192.0.2.2:6080")[0]}
	pairwise.After(func() { c = newClaims() },
		func() { c.add(r, time.Now()) },
		func() { c.end(&r) },
		func() { c.from(r.Node) },
		func() { c.none() },
		func() { c.noteAnswer("b", false, time.Second) },
		func() { c.muteHosts() },
		func() { c.tell(time.Now()) },
	)
}

func TestProberPairwise(t *testing.T) {
	var p *prober
	var reply header.Packet
	quiet := func(*path) {}
	pairwise.After(func() {
		p = probed("b")
		probes, _ := p.next(time.Now(), quiet)
		reply = parsed(t, replyTo(t, probes[0].Packet, header.SYN|header.ACK))
	},
		func() { p.follow(pathsTo(false, "b", "c")) },
		func() { p.next(time.Now(), quiet) },
		func() { p.mark(new(lb.Snapshot), "web") },
		func() { p.wayTo("b") },
		func() { p.all() },
		func() { p.broken("web") },
		func() { p.answered(&reply, quiet) },
	)
}

func TestMonitorPairwise(t *testing.T) {
	n, server := new(stub).node(t), webServer("s", "192.0.2.9:80")
	m := n.monitor
	pairwise.Run(
		func() { m.heardOfOwn("web", true) },
		func() { _ = m.setSelf(n.current.Load().self()) },
		func() { m.isHealthy("web") },
		func() { m.heardOf("s", true) },
		func() { m.forgetChecks(nil) },
		func() { m.hasFailed(&server, "web") },
		func() { m.answersSince(&server, "web") },
	)
}

func TestConfirmerPairwise(t *testing.T) {
	c := new(stub).node(t).confirmer
	pairwise.Run(func() { c.begin(1) }, func() { c.end(1) })
}

func TestProvokerPairwise(t *testing.T) {
	p, at := provoker{replies: new(stub)}, addrPorts("192.0.2.1:80")[0]
	pairwise.Run(func() { p.provoke([][2]netip.AddrPort{{at, at}}) }, func() { p.repeat(time.Now()) })
}

func TestFailoverPairwise(t *testing.T) {
	f := new(stub).node(t).failover
	members := []loadinfo.Member{{ID: "a", Local: true, Takeovers: []loadinfo.HostID{loadinfo.HashHost("b")}}, {ID: "b"}}
	var loop sync.Mutex // only one goroutine recalls
	pairwise.Run(
		func() { f.set("b", new(takeover)) },
		func() { f.hosts() },
		func() { f.describe(&Status{Members: members}) },
		func() { loop.Lock(); defer loop.Unlock(); f.recaller.recall(context.Background(), roster{}, nil) },
	)
}

func TestNodePairwise(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		cfg := smallConfig()
		cfg.MaxFlows, s.mtu = n.cfg.MaxFlows, etherMTU
		require.NoError(t, n.Reconfigure(cfg))
		pairwise.After(func() { // so that each call has something to change
			n.ended, n.state, n.said = false, loadinfo.Joining, nil
			s.mtu++
		},
			func() { n.Drain(TakeNothing) },
			func() { n.State() },
			func() { n.setState(loadinfo.Joining, loadinfo.Up) },
			func() { n.Status() },
			func() { n.Wrap("web", nil) },
			func() { _ = n.Reconfigure(cfg) },
			func() { _ = n.countSockets(n.current.Load()) },
			func() { _ = n.introduce(n.current.Load()) },
			func() { n.refresh(time.Now()) },
			func() { n.leaves("c") },
			n.mustFollowPaths,
			n.failover.own.partFromPeers,
			n.retire,
		)
	})
}

// These steps must not act on a change of peers or services that is half done.
func TestWiringPairwise(t *testing.T) {
	n := new(stub).node(t)
	n.failover.own.withheld.Store(ips("192.0.2.1"))
	for name, step := range map[string]func(){
		"hearing of hosts":      func() { n.hearOf(nil, nil) },
		"entering flows":        func() { n.failover.recaller.enter("b", nil, nil) },
		"announcing an address": func() { n.failover.own.check(time.Now()) },
	} {
		done, waited := false, make(chan bool)
		n.wiring.Lock()
		go func() { step(); waited <- done }()
		done = true
		n.wiring.Unlock()
		require.True(t, <-waited, name)
	}
}
