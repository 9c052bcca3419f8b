package node

import (
	"encoding/binary"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/hostnet"
	"github.com/carom-dpr/carom/internal/beat"
	"github.com/carom-dpr/carom/internal/header"
)

// probed returns a prober that knows a path to each of the peers.
func probed(peers ...string) *prober {
	p := newProber(true, true)
	p.follow(pathsTo(false, peers...))
	return p
}

func pathsTo(away bool, peers ...string) (list []path) {
	for _, peer := range peers {
		list = append(list, path{
			key:  pathKey{peer, "web", netip.MustParseAddrPort("192.0.2.1:80")},
			from: netip.MustParseAddr("192.0.2.1"), away: away,
		})
	}
	return list
}

// A new peer is probed often. Known peers keep their own pace; otherwise one round trip would be long
// enough to mark them as broken.
func TestPeerThatJoinsHurriesNoOther(t *testing.T) {
	p := probed("old", "new")
	old := p.paths[pathKey{"old", "web", netip.MustParseAddrPort("192.0.2.1:80")}]
	old.tries[0].ok = true
	p.judge(old, func(*path) {})
	now := time.Now()
	now = now.Add(beat.Wait(now, probeEvery)) // whole rounds
	var broken []time.Duration
	for at := time.Duration(0); at < 5*time.Second; {
		_, wait := p.next(now.Add(at), func(x *path) {
			if x == old {
				broken = append(broken, at)
			}
		})
		require.Positive(t, wait)
		at += wait
	}
	require.Equal(t, []time.Duration{probeFall * probeEvery}, broken)
}

func TestProbesOfManyPeersAreBounded(t *testing.T) {
	peers := make([]string, 500)
	for i := range peers {
		peers[i] = string(rune('a' + i))
	}
	p := probed(peers...)
	sent, now := 0, time.Now()
	for at := time.Duration(0); at < time.Minute; {
		probes, wait := p.next(now.Add(at), func(*path) {})
		sent += len(probes)
		at += wait
	}
	require.LessOrEqual(t, sent, int(time.Minute/probeSpacing)+len(peers)*len(ways), "one round more")
	require.NotZero(t, sent)
}

// answer simulates a peer's answer to a probe's SYN.
func (p *prober) answer(t *testing.T, syn *probe) {
	t.Helper()
	var h header.Packet
	require.Equal(t, header.OK, h.Parse(syn.Bytes()))
	h.Src, h.Dst, h.SrcPort, h.DstPort = h.Dst, h.Src, h.DstPort, h.SrcPort
	h.Ack, h.TCPFlags = h.Seq+1, header.SYN|header.ACK
	require.NotNil(t, p.answered(&h, func(*path) {}), "a reset follows")
}

// A host that drops a quarter of its new connections, but no existing ones, gets no more until the
// losses stop. To detect that, each probe must look like a new client for as long as earlier ones are
// tracked.
func TestProbesAreNewClients(t *testing.T) {
	p, now := probed("b"), time.Now()
	const memory = 2 * time.Minute // how long Linux tracks a SYN
	x := p.paths[pathKey{"b", "web", netip.MustParseAddrPort("192.0.2.1:80")}]
	seen := map[uint16]time.Duration{}
	for at, round := time.Duration(0), 0; round < 400; {
		probes, wait := p.next(now.Add(at), func(*path) {})
		at += wait
		if len(probes) == 0 {
			continue
		}
		round++
		for i := range probes {
			from := binary.BigEndian.Uint16(probes[i].Bytes()[header.IPv4Len:])
			last, known := seen[from]
			require.False(t, known && at-last < memory, "port %d after %v", from, at-last)
			require.True(t, hostnet.IsProbe(from))
			require.Equal(t, probes[i].way, hostnet.Way(from%4))
			seen[from] = at
		}
		switch lossy := 100 <= round && round < 200; {
		case round == 99, round == 299:
			require.Empty(t, x.why)
		case round == 199:
			require.Equal(t, whyLossy, x.why)
		case lossy && round%4 == 0:
			continue
		}
		p.answer(t, &probes[0])
	}
}

// Silence never marks a host as lossy, however often it happens. The host counts as new, and gets
// connections as soon as it answers. Meanwhile no other way to it is assumed to work.
func TestHostThatWasAway(t *testing.T) {
	p, now := probed("b"), time.Now()
	x := p.paths[pathKey{"b", "web", netip.MustParseAddrPort("192.0.2.1:80")}]
	for at := time.Duration(0); at < 5*time.Minute; {
		second := int(at/time.Second) % 30
		silent := 10 <= second && second < 12 || 15 <= second && second < 24
		p.follow(pathsTo(silent, "b"))
		probes, wait := p.next(now.Add(at), func(*path) {})
		at += wait
		if silent {
			require.Contains(t, []string{"", whyTried}, x.why)
			require.Contains(t, []hostnet.Way{hostnet.ByLink, hostnet.Unreached}, x.way())
			continue
		}
		for i := range probes {
			p.answer(t, &probes[i])
		}
		require.Empty(t, x.why)
		require.Equal(t, hostnet.ByLink, x.way())
	}
}
