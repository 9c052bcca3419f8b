package node_test

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/skip"
)

// awaitPath waits until the host's path to a peer has the given state and reason.
func (h *host) awaitPath(t *testing.T, peer string, ok bool, why string) {
	t.Helper()
	var paths []node.Path
	eventually(t, "the path is as it should be", func() bool {
		paths = h.node.Status().Paths[peer]
		return len(paths) == 1 && paths[0].OK == ok && strings.Contains(paths[0].Why, why)
	})
	require.Equal(t, service, paths[0].Service)
	require.Equal(t, h.at(port), paths[0].Dialled)
}

// A peer that answers its own clients, but not this host's, gets no connections from here, and the
// reason is reported.
func TestPathCheck(t *testing.T) {
	skip.Long(t, "it waits for many rounds of probes")
	t.Parallel()
	eachFamily(t, func(t *testing.T, v6 bool) {
		t.Parallel() // most of it is waiting
		t.Run("no alias", func(t *testing.T) { pathWithoutAlias(t, v6) })
		t.Run("refused", func(t *testing.T) { pathThatIsRefused(t, v6) })
		t.Run("lossy", func(t *testing.T) {
			t.Parallel()
			pathThatLoses(t, v6)
		})
	})
}

func pathWithoutAlias(t *testing.T, v6 bool) {
	w := newWorld(t, v6, "a", "b")
	a, b := w.hosts["a"], w.hosts["b"]
	a.serve(t, port)
	b.serve(t, port)
	cfg := b.role("").config()
	cfg.AliasPrefixes = []netip.Prefix{netip.PrefixFrom(b.addr, b.addr.BitLen())}
	b.open(t, cfg)
	a.open(t, a.role("b").config())
	w.await(t)
	a.requireBroken(t, b, "no answer comes from the dialled address")

	cfg.AliasPrefixes = nil
	require.NoError(t, b.Do(func() error { return b.node.Reconfigure(cfg) }))
	a.requireWorking(t, b)
}

// pathThatIsRefused gives the peer a firewall that refuses the probes.
func pathThatIsRefused(t *testing.T, v6 bool) {
	w := newWorld(t, v6, "a", "b")
	a, b := w.hosts["a"], w.hosts["b"]
	a.serve(t, port)
	b.serve(t, port)
	accept := b.refuse(t, a.addr)
	b.open(t, b.role("").config())
	a.open(t, a.role("b").config())
	w.await(t)
	a.requireBroken(t, b, "no server listens there")

	accept()
	a.requireWorking(t, b)
}

// pathThatLoses makes a host drop half of all new connections, as if its connection tracking table were
// full. Existing connections continue.
func pathThatLoses(t *testing.T, v6 bool) {
	w := newWorld(t, v6, "a", "b")
	a, b := w.hosts["a"], w.hosts["b"]
	a.serve(t, port)
	b.serve(t, port)
	b.open(t, b.role("").config())
	a.open(t, a.role("b").config())
	w.await(t)
	a.requireWorking(t, b)
	const half = 8 // one bit of the client's port
	b.filter(t,
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 0, Len: 2},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 2, Mask: []byte{0, half}, Xor: []byte{0, 0}},
		&expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: []byte{0, 0}},
		&expr.Verdict{Kind: expr.VerdictDrop},
	)
	a.awaitPath(t, "b", false, "the peer answers only some connections")
}

// refuse makes the host's firewall reset the service's connections from an address, until accept is called.
func (h *host) refuse(t *testing.T, from netip.Addr) (accept func()) {
	t.Helper()
	offset := uint32(12)
	if from.Is6() {
		offset = 8
	}
	return h.filter(t,
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: uint32(from.BitLen() / 8)},
		&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: from.AsSlice()},
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2},
		&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: []byte{0, port}},
		&expr.Reject{Type: unix.NFT_REJECT_TCP_RST},
	)
}

// filter applies a firewall rule to all the host's incoming TCP, until accept is called.
func (h *host) filter(t *testing.T, rule ...expr.Any) (accept func()) {
	t.Helper()
	var conn *nftables.Conn
	require.NoError(t, h.Do(func() (err error) {
		conn, err = nftables.New(nftables.AsLasting())
		return err
	}))
	t.Cleanup(func() { require.NoError(t, conn.CloseLasting()) })
	family := nftables.TableFamilyIPv4
	if h.addr.Is6() {
		family = nftables.TableFamilyIPv6
	}
	table := conn.AddTable(&nftables.Table{Name: "firewall", Family: family})
	chain := conn.AddChain(&nftables.Chain{
		Name: "input", Table: table, Type: nftables.ChainTypeFilter,
		Hooknum: nftables.ChainHookInput, Priority: nftables.ChainPriorityFilter,
	})
	conn.AddRule(&nftables.Rule{Table: table, Chain: chain, Exprs: append([]expr.Any{
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}, &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: []byte{unix.IPPROTO_TCP}},
	}, rule...)})
	require.NoError(t, conn.Flush())
	return func() {
		conn.DelTable(table)
		require.NoError(t, conn.Flush())
	}
}

// requireBroken requires that the peer is healthy, but the path to it is broken.
func (h *host) requireBroken(t *testing.T, peer *host, why string) {
	t.Helper()
	h.awaitPath(t, peer.Name(), false, why)
	require.Equal(t, peer.Name(), mustDial(t, h.w.client, peer.at(port)).served, "it answers those who dial it")
	eventually(t, "it says that all is well", func() bool { return allUp(h.node, 2) })
	require.Equal(t, h.Name(), mustDial(t, h.w.client, h.at(port)).served, "it gets nothing")
}

// requireWorking requires that the peer gets connections, and that probes do not count as connections.
func (h *host) requireWorking(t *testing.T, peer *host) {
	t.Helper()
	h.awaitPath(t, peer.Name(), true, "")
	require.NoError(t, servedBy(t, h.w.client, h.at(port), peer.Name()).echo())
	before := peer.node.Status()
	const probes = 4 * 2 // a SYN and a reset each, though an ACK of the connection may be among them
	eventually(t, "probes come", func() bool { return peer.node.Status().Capture.FromPeers >= before.Capture.FromPeers+probes })
	require.Equal(t, before.Engine.Services[service].RedirectedIn, peer.node.Status().Engine.Services[service].RedirectedIn,
		"a probe is no connection")
}
