package sockmeter

import (
	"encoding/binary"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/kerneltypes"
)

// counts returns live, away, opened and events. Unlike live, audits do not correct the others.
func (c *cell) counts() []int {
	return []int{int(c.live.Load()), int(c.away.Load()), int(c.opened.Load()), int(c.events.Load())}
}

// A connection in another namespace counts for the service at which its client has arrived.
func TestConnectionsOfContainers(t *testing.T) {
	m, container := newNamespace(t).open(Config{Mode: Exact, Services: web(80)}), newNamespace(t)
	for i, f := range families {
		l := container.listen(f.network, f.addr)
		from := netip.AddrPortFrom(netip.MustParseAddr(f.host), uint16(700+i))
		addr, be := from.Addr().As16(), binary.BigEndian
		key := binary.NativeEndian.AppendUint16(be.AppendUint16(addr[:], from.Port()), protoTCP)
		require.NoError(t, m.kernel.coll.Maps["arrivals"].Put(key, slices.Concat(make([]byte, 20), be.AppendUint16(nil, 80), []byte{0, 0})))
		container.connect(l, f.dial, f.host) // from another port
		container.do(func() {
			c, err := (&net.Dialer{LocalAddr: net.TCPAddrFromAddrPort(from)}).Dial(f.dial, dialAddr(l, f.host))
			require.NoError(t, err)
			t.Cleanup(func() { c.Close() })
		})
		s, err := l.Accept()
		require.NoError(t, err)
		require.Equal(t, []int{1, 1, i + 1, 2*i + 1}, m.cells[1].counts(), f.name)
		require.NoError(t, s.(*net.TCPConn).CloseWrite())
		require.Equal(t, []int{0, 0, i + 1, 2*i + 2}, m.cells[1].counts(), f.name)
		require.NoError(t, s.Close())
	}
	require.Equal(t, []int{0, 0, 0, 0}, m.cells[0].counts(), "other connections cost nothing")
}

// The iterator counts a socket once, and only if it will learn of its end.
func TestAdoptionNeedsNoAudit(t *testing.T) {
	ns := newNamespace(t)
	l := ns.listen("tcp4", "127.0.0.1:0")
	_, server := ns.connect(l, "tcp4", "127.0.0.1")
	m := ns.open(Config{Mode: Exact, Logger: slog.New(slog.DiscardHandler)})
	k := m.kernel
	requireIterator(t)
	adopts := func(slot uint16, live, events int) {
		t.Helper()
		m.ports[portOf(l)] = slot
		ns.do(func() { require.NoError(t, k.adopt(m.netns)) })
		require.Equal(t, []int{live, 0, 0, events}, m.cells[1].counts())
	}
	adopts(1, 1, 1)
	adopts(1, 1, 1)
	adopts(0, 0, 2)

	spec, err := loadSockmeter()
	require.NoError(t, err)
	code := spec.Programs["adopt"].Instructions
	for i, in := range code {
		if in.IsBuiltinCall() && in.Constant == int64(asm.FnGetsockopt) { // fails before Linux 6.12
			code[i] = asm.Mov.Imm(asm.R0, -1).WithMetadata(in.Metadata)
		}
	}
	shared := map[string]*ebpf.Map{"counters": k.coll.Maps["counters"], "ports": k.coll.Maps["ports"], "marks": k.coll.Maps["marks"]}
	old, err := ebpf.NewCollectionWithOptions(spec, ebpf.CollectionOptions{Cache: kerneltypes.Cache, MapReplacements: shared})
	require.NoError(t, err)
	defer old.Close()
	require.NoError(t, k.iter.Close())
	k.iter, err = link.AttachIter(link.IterOptions{Program: old.Programs["adopt"]})
	require.NoError(t, err)
	adopts(1, 0, 2)
	require.NoError(t, server.CloseWrite())
	require.Equal(t, []int{0, 0, 0, 0}, m.cells[0].counts(), "no mark was left")
}
