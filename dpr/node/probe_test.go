package node

import (
	"cmp"
	"context"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/dprtest"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/packet/probeport"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/status"
)

// fixedSizes is the number of candidates that need no search.
const fixedSizes = 6

// newTestProber returns a prober that knows a path to each of the peers.
func newTestProber(peers ...string) *prober {
	p := newProber(true, true, dpr.NoPath)
	p.setTargets(targetsFor(false, peers...))
	return p
}

func targetsFor(silent bool, peers ...string) (list []probeTarget) {
	web := netip.MustParseAddrPort("192.0.2.1:80")
	for _, peer := range peers {
		list = append(list, probeTarget{key: pathKey{peer, web.Addr()}, services: []status.Path{{Service: "web", Frontend: web}}, from: web.Addr(), silent: silent})
	}
	return list
}

// A new peer is probed often. Known peers keep their own pace; otherwise one round trip would be long
// enough to mark them as broken.
func TestNewPeerDoesNotSpeedUpOtherProbes(t *testing.T) {
	p := newTestProber("old", "new")
	old := p.paths[targetsFor(false, "old")[0].key]
	old.candidates[0].ok = true
	p.evaluatePath(old, func(*probedPath) {})
	now := time.Now()
	now = now.Add(cadence.Wait(now, probeInterval)) // whole rounds
	var broken []time.Duration
	for at := time.Duration(0); at < 5*time.Second; {
		_, wait := p.nextProbes(now.Add(at), func(x *probedPath) {
			if x == old {
				broken = append(broken, at)
			}
		})
		require.Positive(t, wait)
		at += wait
	}
	require.Equal(t, []time.Duration{probeFall * probeInterval}, broken)
}

func TestProbesOfManyPeersAreBounded(t *testing.T) {
	peers := make([]string, 500)
	for i := range peers {
		peers[i] = string(rune('a' + i))
	}
	p := newTestProber(peers...)
	sent, now := 0, time.Now()
	for at := time.Duration(0); at < time.Minute; {
		probes, wait := p.nextProbes(now.Add(at), func(*probedPath) {})
		sent += len(probes)
		at += wait
	}
	require.LessOrEqual(t, sent, int(time.Minute/probeSpacing)+len(peers)*fixedSizes, "one round more")
	require.NotZero(t, sent)
}

// No alias_prefixes would help a peer that lists an address without having it.
func TestSharedAddressWithoutReplies(t *testing.T) {
	p, list := newTestProber(), targetsFor(false, "b", "c")
	list[0].shared = true
	p.setTargets(list)
	now := time.Now()
	for at := time.Duration(0); at < time.Minute; {
		_, wait := p.nextProbes(now.Add(at), func(*probedPath) {})
		at += wait
	}
	p.publish()
	require.Equal(t, whySharedNoReply, p.listPaths()["b"][0].Why)
	require.Equal(t, whyNoReply, p.listPaths()["c"][0].Why)
}

// However many peers are unused, they cost as much as one. A path that breaks meanwhile is found all the same.
func TestUnusedPathsTakeTurns(t *testing.T) {
	list := targetsFor(false, strings.Split("abcdefghijklmnopqrst", "")...)
	for i := range list {
		list[i].peer, list[i].unused = dpr.PeerID(i), i > 0
	}
	p := newTestProber()
	p.setTargets(list)
	round := func(broken dpr.PeerID) (peers map[dpr.PeerID]bool) {
		peers = make(map[dpr.PeerID]bool)
		probes, _ := p.nextProbes(p.nextRound.Add(probeInterval), func(*probedPath) {})
		for i := range probes {
			if peers[probes[i].Peer] = true; probes[i].Peer != broken {
				p.replyTo(t, &probes[i])
			}
		}
		p.publish()
		return peers
	}
	const none = 99
	require.Len(t, round(none), len(list), "all are new")
	for range 2 * len(list) {
		peers := round(none)
		require.Len(t, peers, 2)
		require.Contains(t, peers, list[0].peer)
	}
	for range len(list) + probeFall {
		round(list[1].peer)
	}
	require.Equal(t, whyNoReply, p.listPaths()["b"][0].Why)
	round(none)
	require.True(t, p.listPaths()["b"][0].OK)
}

// replyTo simulates a peer's reply to a probe's SYN.
func (p *prober) replyTo(t *testing.T, syn *probe) {
	t.Helper()
	var h header.Packet
	require.Equal(t, header.OK, h.Parse(syn.Bytes()))
	h.Src, h.Dst, h.SrcPort, h.DstPort = h.Dst, h.Src, h.DstPort, h.SrcPort
	h.Ack = h.Seq + 1
	p.handleReply(&h, func(*probedPath) {})
}

// A filter between the hosts must take each probe for a new connection.
func TestProbesAreNewClients(t *testing.T) {
	p, now := newTestProber("b"), time.Now()
	const memory = 2 * time.Minute // how long Linux tracks a SYN
	seen := map[uint16]time.Duration{}
	for at := time.Duration(0); at < 5*memory; {
		probes, wait := p.nextProbes(now.Add(at), func(*probedPath) {})
		at += wait
		for i := range probes {
			from := parsed(t, probes[i].Packet).SrcPort
			last, known := seen[from]
			require.False(t, known && at-last < memory, "port %d after %v", from, at-last)
			require.True(t, probeport.Is(from))
			require.Equal(t, probes[i].mode, modeOfPort(from))
			seen[from] = at
		}
	}
}

// A host that was silent counts as new, and gets
// connections as soon as it replies. Meanwhile no other mode to it is assumed to work.
func TestSilentHostIsProbedAsNew(t *testing.T) {
	p, now := newTestProber("b"), time.Now()
	x := p.paths[targetsFor(false, "b")[0].key]
	for at := time.Duration(0); at < 5*time.Minute; {
		second := int(at/time.Second) % 30
		silent := 10 <= second && second < 12 || 15 <= second && second < 24
		p.setTargets(targetsFor(silent, "b"))
		probes, wait := p.nextProbes(now.Add(at), func(*probedPath) {})
		at += wait
		if silent {
			require.Equal(t, map[dpr.ForwardingMode]string{dpr.NoPath: whyProbing}[x.mode()], x.why)
			require.Contains(t, []dpr.ForwardingMode{dpr.L2, dpr.NoPath}, x.mode())
			continue
		}
		for i := range probes {
			p.replyTo(t, &probes[i])
		}
		require.Empty(t, x.why)
		require.Equal(t, dpr.L2, x.mode())
	}
}

// replyTo returns a peer's reply to a probe.
func replyTo(t *testing.T, syn dpr.Packet) dpr.Packet {
	h := parsed(t, syn)
	return datapath.NewSegment(h.Destination(), h.Source(), header.TCPFields{Ack: h.Seq + 1, Flags: header.RST | header.ACK, Window: probeport.Window})
}

func TestWhichRepliesMatchAProbe(t *testing.T) {
	for name, tt := range map[string]struct {
		change func(*header.Packet)
		why    string
	}{
		"the reply":            {func(*header.Packet) {}, ""},
		"another number":       {func(h *header.Packet) { h.Ack++ }, whyNoReply},
		"from another address": {func(h *header.Packet) { h.Src[15]++ }, whyNoReply},
		"to another address":   {func(h *header.Packet) { h.Dst[15]++ }, whyNoReply},
	} {
		p := newTestProber("b")
		for round := range int64(fastProbes + 1) {
			probes, _ := p.nextProbes(time.Unix(2*round, 0), func(*probedPath) {})
			h := parsed(t, replyTo(t, probes[0].Packet))
			tt.change(&h)
			p.handleReply(&h, func(*probedPath) {})
		}
		p.publish()
		require.Equal(t, tt.why, p.listPaths()["b"][0].Why, name)
		require.Equal(t, tt.why == "", p.listPaths()["b"][0].OK, name)
	}
}

// replyRounds sends enough rounds of probes for a mode to fail, replies to those that work, and returns the last round.
func (p *prober) replyRounds(t *testing.T, works func(*probe) bool) (probes []probe) {
	for range probeFall + 1 {
		probes, _ = p.nextProbes(p.nextRound.Add(probeInterval), func(*probedPath) {})
		for i := range probes {
			if works(&probes[i]) {
				p.replyTo(t, &probes[i])
			}
		}
	}
	p.publish()
	return probes
}

func TestRelayIsProbedBesideABetterMode(t *testing.T) {
	p := newTestProber("b")
	for _, works := range []bool{true, false, true} {
		require.Len(t, p.replyRounds(t, func(x *probe) bool { return works || x.mode == dpr.L2 }), 2)
		mode, _ := p.modeTo("b")
		require.Equal(t, dpr.L2, mode)
		require.Equal(t, works, p.canRelay("b"))
		require.Equal(t, !works, p.listPaths()["b"][0].NoTunnel)
	}
}

// Flows go on while a peer's router is away, and their packets must not grow.
func TestMTUStaysLowWithoutReplies(t *testing.T) {
	p := newTestProber("b")
	p.simulate(t, time.Minute, func(x *probe) bool { return x.mtu <= 1400 })
	p.simulate(t, time.Minute, func(*probe) bool { return false })
	mode, mtu := p.modeTo("b")
	require.Equal(t, dpr.NoPath, mode)
	require.Equal(t, 1400, mtu)
}

// simulate lets time pass, replies to the probes that work, and returns those of the last round.
func (p *prober) simulate(t *testing.T, d time.Duration, works func(*probe) bool) (probes []probe) {
	now := cmp.Or(p.nextRound, time.Unix(0, 0))
	for end := now.Add(d); now.Before(end); {
		var wait time.Duration
		probes, wait = p.nextProbes(now, func(*probedPath) {})
		now = now.Add(wait)
		for i := range probes {
			if works(&probes[i]) {
				p.replyTo(t, &probes[i])
			}
		}
		p.publish()
	}
	return probes
}

// The path's mode and MTU change, and the prober follows. Meanwhile the path never counts as broken, and its MTU never
// falls below both 1280 and the truth.
func TestBestModeAndMTUAreFound(t *testing.T) {
	const full = dpr.MaxPacket
	p, was := newTestProber("b"), full
	for _, tt := range []struct {
		mode        dpr.ForwardingMode
		mtu, probes int
	}{
		{dpr.L2, full, 2}, {dpr.Tunnel, full, 3}, {dpr.TunnelAndBack, 1400, 7}, {dpr.Tunnel, 1401, 7}, {dpr.L2, 8951, 6}, {dpr.L2, 1280, 6},
		{dpr.Tunnel, 1100, 7}, {dpr.L2, baseMTU, 9}, {dpr.L2, 1499, 6}, {dpr.TunnelAndBack, full, 3}, {dpr.L2, full, 2},
	} {
		probes := p.simulate(t, 8*time.Second, func(x *probe) bool {
			if paths := p.listPaths()["b"]; paths != nil {
				require.True(t, paths[0].OK, tt)
			}
			_, mtu := p.modeTo("b")
			require.GreaterOrEqual(t, mtu, min(was, tt.mtu, header.IPv6MinMTU), tt)
			return x.mode >= tt.mode && x.mtu <= tt.mtu
		})
		mode, mtu := p.modeTo("b")
		require.Equal(t, []any{tt.mode, tt.mtu, tt.probes}, []any{mode, mtu, len(probes)})
		require.True(t, p.canRelay("b"), tt)
		require.Equal(t, tt.mtu < full, p.listPaths()["b"][0].Narrow)
		was = tt.mtu
	}
	p.setTargets(nil)
	p.publish()
	require.Empty(t, p.listPaths())
	require.Empty(t, p.bySeq)
}

// A reply that comes after the next round of a search says nothing about that round's longer probes.
func TestLateRepliesRaiseNoMTU(t *testing.T) {
	p := newTestProber("b")
	var late []probe
	p.simulate(t, time.Minute, func(x *probe) bool {
		if len(late) > searchSteps/2 {
			p.replyTo(t, &late[0])
			late = late[1:]
		}
		if x.mtu <= 1400 {
			late = append(late, *x)
		}
		return x.mtu <= 1400
	})
	_, mtu := p.modeTo("b")
	require.Equal(t, 1400, mtu)
}

func TestFixedModeHasNoFallback(t *testing.T) {
	p := newProber(true, true, dpr.Tunnel)
	p.setTargets(targetsFor(false, "b"))
	for round := range int64(fastProbes + 1) {
		probes, _ := p.nextProbes(time.Unix(2*round, 0), func(*probedPath) {})
		for i := range probes {
			if probes[i].mode != dpr.Tunnel {
				p.replyTo(t, &probes[i])
			}
		}
	}
	p.publish()
	require.Contains(t, p.listPaths()["b"][0].Why, "no reply comes by tunnel, and the configuration")
	mode, _ := newProber(true, false, dpr.TunnelAndBack).modeTo("b")
	require.Equal(t, dpr.TunnelAndBack, mode)
}

func TestReplyCountsWhileABetterModeIsFailing(t *testing.T) {
	p := newTestProber("b")
	for round := range int64(probeFall + 2) {
		probes, _ := p.nextProbes(time.Unix(2*round, 0), func(*probedPath) {})
		if mode, replies := map[int64]int{0: 0, 2: 1}[round]; replies {
			p.replyTo(t, &probes[mode])
		}
	}
	p.publish()
	require.Equal(t, dpr.Tunnel, p.listPaths()["b"][0].Mode)
}

func TestProbesOfBothFamilies(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, s *stub) {
		cfg, l := n.current.Load(), n.probeLoop
		cfg.Services[0].Addrs = ips("2001:db8::1", "192.0.2.7")
		b := n.wiring.peers["b"]
		b.Frontends = ips("192.0.2.2", "2001:db8::2")
		web := []loadinfo.ServiceReport{{ID: loadinfo.HashService("web"), Healthy: true, Weight: 1, Frontends: b.Frontends}}
		require.NoError(t, n.table.Receive(loadinfo.Report{ID: "b", Incarnation: 1, Seq: 2, Node: b.Node, Frontends: b.Frontends, Services: web}, time.Now()))
		cfg.Services = append(cfg.Services, Service{Name: "not on b", Port: 25, Addrs: ips("192.0.2.7")})
		b.Services = append(web[:1:1], loadinfo.ServiceReport{ID: loadinfo.HashService("game"), Healthy: true, Weight: 1, Frontends: b.Frontends})
		require.NoError(t, n.table.Receive(loadinfo.Report{ID: "b", Incarnation: 1, Seq: 3, Node: b.Node, Frontends: b.Frontends, Services: b.Services}, time.Now()))
		cfg.Services = append(cfg.Services, Service{Name: "game", Proto: dpr.UDP, Port: 99, Addrs: ips("192.0.2.7")})
		require.Len(t, l.listTargets(), 2, "services share the probes of an address")
		l.prober.setTargets(l.listTargets())
		var probes []probe
		for range fastProbes + 1 {
			probes, _ = l.prober.nextProbes(time.Now(), l.logPath)
		}
		require.Equal(t, 2, strings.Count(s.logged(), "path-broken"))
		for _, p := range probes {
			syn, reply := parsed(t, p.Packet), replyTo(t, p.Packet)
			require.Contains(t, []netip.Addr{n.cfg.Addr, syn.Destination().Addr()}, syn.Source().Addr())
			require.Equal(t, n.engine.Control().PeerID("b"), p.Peer)
			require.Equal(t, dpr.ToPeer, p.Verdict)
			require.EqualValues(t, header.SYN, syn.TCPFlags)
			require.NoError(t, dprtest.Check(p.Bytes()))
			require.True(t, l.consumeProbe(&reply))
			l.receiveReplies()
		}
		require.Equal(t, 2, strings.Count(s.logged(), "event=path-"))
		at := addrPorts("192.0.2.7:80", "[2001:db8::1]:80", "203.0.113.1:1")
		l.prober.publish()
		require.Equal(t, map[string][]status.Path{"b": {
			{"game", addrPorts("192.0.2.7:99")[0], true, dpr.L2, "", false, false}, {"web", at[0], true, dpr.L2, "", false, false}, {"web", at[1], true, dpr.L2, "", false, false},
		}}, n.Status().Paths)
		client := emptySegment(at[2], netip.AddrPortFrom(at[0].Addr(), probeport.First), header.SYN, 0)
		require.False(t, l.consumeProbe(&client))
		to := netip.AddrPortFrom(n.cfg.Addr, probeport.First)
		datagram, malformed := dprtest.UDP(at[0], to, dprtest.Options{}), emptySegment(at[0], to, header.ACK, 0)
		malformed.Bytes()[header.IPv4Len+12] = 0 // the length of the TCP header
		require.False(t, l.consumeProbe(&malformed))
		require.False(t, l.consumeProbe(&dpr.Packet{Buf: datagram, Len: len(datagram)}))
	})
}

func TestNewPathIsProbedOften(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, s *stub) {
		n.prober.enabled = true
		ctx, cancel := context.WithTimeout(t.Context(), 5*fastProbeInterval/2)
		defer cancel()
		<-n.prober.peersChanged
		require.NoError(t, n.probeLoop.run(ctx))
		require.Len(t, s.sent, 3*fixedSizes)
	})
}

// A peer may refuse a new address, even though it serves for another.
func TestNewAddressAwaitsItsProbe(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, _ *stub) {
		b, web := n.wiring.peers["b"], &n.current.Load().Services[0]
		b.Services = []loadinfo.ServiceReport{{ID: loadinfo.HashService("web"), Frontends: ips("192.0.2.2", "192.0.2.12")}}
		n.wiring.peers["b"], n.prober.enabled = b, true
		n.prober.setTargets(n.probeLoop.listTargets())
		for _, x := range n.prober.paths {
			if x.key.frontend == n.cfg.Addr {
				x.why = ""
			}
		}
		n.prober.publish()
		web.Addrs = ips("192.0.2.1", "192.0.2.11")
		peer := eligibility.Host{ID: "b"}
		n.gatherPaths(&peer, "web", web.Addrs, nil)
		require.Equal(t, []eligibility.Path{{Frontend: web.Addrs[0]}, {Frontend: web.Addrs[1], Probe: eligibility.ProbePending}}, peer.Paths)
	})
}

// emptySegment returns a TCP segment without data.
func emptySegment(from, to netip.AddrPort, flags uint8, seq uint32) dpr.Packet {
	return datapath.NewSegment(from, to, header.TCPFields{Seq: seq, Flags: flags, Window: 1024})
}
