package hostnet

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/internal/header"
	"github.com/carom-dpr/carom/internal/probeport"
	"github.com/carom-dpr/carom/internal/skip"
	"github.com/carom-dpr/carom/internal/tracking"
)

// The datapath does what the model says, for packets of all kinds.
func TestModel(t *testing.T) {
	skip.Long(t, "the seeds of FuzzDatapath are enough for a short run")
	eachKernel(t, func(t *testing.T, k *kernel, s sight) {
		for _, b := range seeds(k, s) {
			for peer := range back + 1 {
				compare(t, k, b, peer, false)
				compare(t, k, b, peer, true)
			}
		}
	})
}

// FuzzDatapath gives the same packets to the datapath and to its model.
func FuzzDatapath(f *testing.F) {
	kernels := []*kernel{newKernel(f, 0), newKernel(f, 1)}
	for outer, k := range kernels {
		for i := range 2 {
			for n, b := range seeds(k, k.see(i)) {
				f.Add(b, uint8(n), outer == 1, n%5 == 0)
			}
		}
	}
	f.Fuzz(func(t *testing.T, b []byte, peer uint8, outer, leaves bool) {
		if len(b) >= 20 && (len(b) >= 40 || b[0]>>4 != 6) && len(b) <= 1500 { // the kernel accepts no others for a test run
			k := kernels[map[bool]int{true: 1}[outer]]
			compare(t, k, b, dpr.PeerID(peer%4), leaves)
			compare(t, k, mended(b), dpr.PeerID(peer%4), leaves)
		}
	})
}

// mended returns the packet with correct checksums.
func mended(b []byte) []byte {
	var h header.Packet
	if b = slices.Clone(b); h.Parse(b) != header.OK {
		return b
	}
	b = b[:h.Len]
	if at, covered := header.ChecksumOffset(h.Proto); covered && !h.Fragment && int(h.L4)+at+2 <= h.Len {
		header.PutChecksum(b[h.L4:], h.Proto, &h.Src, &h.Dst)
	}
	if h.Version == 4 {
		header.IPv4(b).ComputeChecksum()
	}
	return b
}

// compare gives a packet that arrives or leaves to the datapath and its model. A peer
// serves the client's flows; those of replies were dialled at that peer.
func compare(t *testing.T, k *kernel, b []byte, peer dpr.PeerID, leaves bool) {
	t.Helper()
	is4 := b[0]>>4 != 6
	var h header.Packet
	if h.Parse(b) == header.OK && h.Proto == header.ProtoUDP && h.DstPort == k.cfg.Node.Port() && h.PayloadLen > 1 {
		if innerIs6 := b[int(h.L4)+header.UDPLen+1] == unix.IPPROTO_IPV6; innerIs6 == is4 {
			requireMixedTunnels(t)
		}
	}
	s := k.see(map[bool]int{false: 1}[is4])
	m := model{kernel: k, client: s.client.Addr(), peer: peer}
	k.clearNAT(t)
	if peer != 0 {
		defer k.carry(t, s, peer)()
	}
	program, expect := k.datapath.objects.Ingress, m.ingress
	if leaves {
		program, expect = k.datapath.objects.Egress, m.egress
		k.answerBack(t)
		if g, ok := look(b, is4); ok && m.isReply(&g) {
			inner := keyOf(&tracking.Carried{Proto: dpr.Proto(g.proto), Client: g.to, Dialled: g.from})
			require.NoError(t, k.datapath.nat.add(&inner, &datapathNatEntry{Frontend: wordsOf(s.peer[peer].Addr()), ClientPort: inner.ClientPort}))
		}
	}
	clearMap[datapathFragmentKey](t, k.datapath.objects.Answers)
	want, out := expect(slices.Clone(b), is4)
	verdict, got := k.run(t, program, b)
	require.Equal(t, want, verdict, dprtest.Describe(b))
	if strings.HasPrefix(verdict, "drop") {
		return
	}
	require.Empty(t, dprtest.Diff(out, got), dprtest.Describe(b))
	// A valid packet stays valid. Either may be inside UDP.
	n := min(len(b), len(got))
	if dprtest.Check(b[len(b)-n:]) == nil {
		require.NoError(t, dprtest.Check(got[len(got)-n:]), dprtest.Describe(b))
	}
}

// answerBack resets which peers want their answers inside UDP: only peer back.
func (k *kernel) answerBack(t *testing.T) {
	t.Helper()
	for slot, h := range k.hosts {
		require.NoError(t, k.datapath.objects.Returning.Put(slot, map[bool]uint32{true: 1}[h.id == back]))
	}
}

func clearMap[K any](t *testing.T, m *ebpf.Map) {
	t.Helper()
	for key := new(K); m.NextKey(nil, key) == nil; {
		require.NoError(t, m.Delete(key))
	}
}

// seeds returns packets of all kinds that the datapath distinguishes.
func seeds(k *kernel, s sight) (all [][]byte) {
	long := dprtest.Options{ID: 7, Payload: make([]byte, 3000)}
	for way := dpr.ByLink; way <= dpr.AndBack; way++ {
		own, peer := k.ends(dpr.PeerID(way))
		for _, to := range []dprtest.Options{syn, data, options(s, data)} {
			inner := dprtest.TCP(s.client, s.peer[way], to)
			all = append(all, inner, enclosed(peer, own, inner, way == dpr.AndBack), dprtest.TCP(s.own, s.client, to))
		}
		all = append(all, dprtest.Fragment(dprtest.UDP(s.game, s.client, long), 1280)...)
		for _, b := range dprtest.Fragment(dprtest.UDP(s.game, s.client, long), 1280) {
			all = append(all, enclosed(peer, own, b, false))
		}
		answer := dprtest.TCP(s.own, s.client, data)
		all = append(all, enclosed(peer, own, answer, false),
			dprtest.TooBig(peer.Addr(), enclosed(own, peer, answer, false), 1280, dprtest.ShortQuote))
		all = append(all, probes(k, s, way)...)
	}
	answer := dprtest.TCP(s.own, s.client, data)
	return append(append(all, fragments(s)...),
		dprtest.TCP(s.client, s.own, syn), dprtest.TCP(s.client, s.own, options(s, data)), dprtest.UDP(s.client, s.game, data),
		answer, errorAbout(s, answer))
}

// probes returns answers to probes, and answers to clients that use the same ports.
func probes(k *kernel, s sight, way dpr.Way) (all [][]byte) {
	own, peer := k.ends(dpr.PeerID(way))
	for _, client := range []netip.Addr{s.client.Addr(), s.peer[way].Addr(), peer.Addr(), s.own.Addr(), own.Addr()} {
		if client.Is4() != s.client.Addr().Is4() {
			continue
		}
		for by := dpr.ByLink; by <= dpr.AndBack; by++ {
			to := netip.AddrPortFrom(client, probeport.First+1000+uint16(by))
			answer := dprtest.TCP(s.own, to, data)
			all = append(all, dprtest.TCP(s.own, to, syn), dprtest.TCP(to, withPort(s.peer[way], 1000), syn), answer, enclosed(peer, own, answer, false))
		}
	}
	return all
}
