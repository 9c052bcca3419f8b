package bpf

import (
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// A backlog keeps the packets that are written to it.
type backlog [][]byte

func (b *backlog) Write(pkts []dpr.Packet) (int, error) {
	for i := range pkts {
		*b = append(*b, slices.Clone(pkts[i].Bytes()))
	}
	return len(pkts), nil
}

// With receive packet steering (RPS), the kernel handles a packet some time after it was written to the TUN. Each probe
// must still take its own path, however many wait.
func waitingProbes(t *testing.T, k *runner, s testAddrs) {
	p := newTap(t, k)
	engine := fakeEngine{tun: k.tun}
	_, far := k.tunnelEnds(tunnelPeer)
	p.addNeighbour(t, int(k.nic), s.peer[dpr.L2].Addr(), "near")
	p.addNeighbour(t, int(k.nic), far.Addr(), "far")
	foreign := datapath.ForeignSource(s.own.Addr())
	p.addNeighbour(t, p.eth1.Attrs().Index, foreign, "other")
	route := &netlink.Route{Dst: hostNet(foreign), LinkIndex: p.eth1.Attrs().Index}
	require.NoError(t, k.host.Netlink().RouteAdd(route))
	defer k.host.Netlink().RouteDel(route)
	prober := netip.AddrPortFrom(foreign, datapath.FirstProbePort)
	paths := []struct {
		peer dpr.PeerID
		mode dpr.ForwardingMode
		want string
	}{{l2Peer, dpr.L2, "near by eth0"}, {tunnelPeer, dpr.Tunnel, "far by eth0"}, {l2Peer, dpr.NoPath, "other by eth1"}}

	// The kernel has dropped as many probes as the map has room for.
	clearMap[datapathProbeKey](t, k.progs.objects.ProbePaths)
	for i := range k.progs.objects.ProbePaths.MaxEntries() {
		require.NoError(t, k.progs.objects.ProbePaths.Put(&datapathProbeKey{Seq: i}, &datapathPeer{}))
	}

	var waiting backlog
	for i := range 600 {
		path := paths[i%len(paths)]
		probe := probeSYN
		probe.Seq = uint32(i)
		b := dprtest.TCP(prober, s.own, probe)
		if path.mode == dpr.NoPath {
			reply := probeReply
			reply.Ack = uint32(i)
			b = dprtest.TCP(s.own, prober, reply)
		}
		require.NoError(t, k.sendProbe(&dpr.Packet{Buf: b, Len: len(b), Peer: path.peer}, path.mode, 0, &waiting))
	}
	for i, b := range waiting {
		path := paths[i%len(paths)]
		engine.write(t, b)
		if path.mode != dpr.NoPath {
			b = afterHop(b)
		}
		require.Equal(t, path.want, p.awaitDestination(t, b, false), "probe %d", i)
	}

	dropped := func() uint64 { return k.counts(t)[slices.Index(statNames[:], "no interface")] }
	before := dropped()
	engine.write(t, waiting[0])
	require.Equal(t, before+1, dropped(), "a packet that only looks like a probe takes no probe's path")
}
