package node_test

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/skip"
	"github.com/carom-dpr/carom/lb/policies"
)

// redirected counts the connections that a host has handed over.
func (h *host) redirected() uint64 { return h.node.Status().Engine.Services[service].RedirectedOut }

// A host is unplugged for a while. Others serve at its address, and connections that it had handed
// over go on. Those that it serves itself go on when it is back.
// It runs alone, since the host must be back before it counts as dead.
func TestTakeover(t *testing.T) {
	eachFamily(t, func(t *testing.T, v6 bool) {
		t.Parallel() // most of it is waiting
		w := newWorld(t, v6, "a", "b", "c")
		b := w.hosts["b"]
		for name, to := range map[string]string{"a": "b", "b": "c", "c": ""} {
			h := w.hosts[name]
			h.serve(t, port)
			h.open(t, h.role(to).config())
		}
		w.await(t)
		up, down := w.transfer(t, b, "c", opUpload), w.transfer(t, b, "c", opDownload)
		own := servedBy(t, w.client, w.hosts["a"].at(port), "b")
		require.NoError(t, own.echo())

		b.unplug(t)
		meanwhile := mustDial(t, w.client, b.at(port))
		require.NotEqual(t, "b", meanwhile.served)
		for _, x := range []*transfer{up, down} {
			was := x.moved.Load()
			eventually(t, "a transfer goes on without the host that was dialled", func() bool { return x.moved.Load() > was+mebibyte })
		}
		takeovers := w.hosts["a"].node.Status().Takeovers
		require.Len(t, takeovers, 1)
		require.Equal(t, "b", takeovers[0].Host)
		require.Contains(t, takeovers[0].Why, "silent for")

		require.NoError(t, w.lab.SetLink(b.Host, true))
		before := b.redirected()
		eventually(t, "b has its address again", func() bool {
			return servedBy(t, w.client, b.at(port), "c") != nil && b.redirected() > before
		})
		eventually(t, "nobody answers for it", func() bool { return len(w.hosts["a"].node.Status().Takeovers) == 0 })
		require.NoError(t, meanwhile.echo())
		require.NoError(t, own.echo())
		up.finish(t)
		down.finish(t)
	})
}

// A router that has lost its flows gets them back, even from a peer that probes do not reach. That is
// so for a moment after any outage, and for good if the peer's server has closed its listener.
func TestRecallWithoutProbes(t *testing.T) {
	if !ownProcess(t) { // other tests' children would keep the stopped router's sockets open
		return
	}
	w := newWorld(t, false, "a", "b")
	a, b := w.hosts["a"], w.hosts["b"]
	a.serve(t, port)
	server := b.serve(t, port)
	a.open(t, a.role("b").config())
	b.open(t, b.role("").config())
	c := servedBy(t, w.client, a.at(port), "b")
	require.NoError(t, server.listener.Close())
	eventually(t, "b takes nothing new", func() bool { return !b.node.Status().Services[service].Healthy })
	a.stop()
	a.open(t, a.role("b").config())
	require.NoError(t, c.echo())
}

// A host whose address was replaced used to go on reporting from the new one, so nobody took over. And
// when its router then started with the new address, connections at the old one hung.
func TestAddressReplaced(t *testing.T) {
	skip.Long(t, "it waits for a takeover and a restart")
	if !ownProcess(t) { // other tests' children would keep the stopped router's sockets open
		return
	}
	w := cluster(t, false, map[string]string{"a": "b", "b": "", "c": ""})
	a, next := w.hosts["a"], netip.MustParseAddr("10.1.0.50")
	c := servedBy(t, w.client, a.at(port), "b")
	eth0, err := a.Netlink().LinkByName("eth0")
	require.NoError(t, err)
	onLink := func(a netip.Addr) *netlink.Addr {
		addr, err := netlink.ParseAddr(a.String() + "/24")
		require.NoError(t, err)
		return addr
	}
	require.NoError(t, a.Netlink().AddrDel(eth0, onLink(a.addr)))
	require.NoError(t, a.Netlink().AddrAdd(eth0, onLink(next)))
	eventually(t, "somebody takes over", func() bool { return len(w.hosts["b"].node.Status().Takeovers) > 0 })
	require.Equal(t, []netip.Addr{a.addr}, a.node.Status().Lost)
	require.NoError(t, c.echo())

	a.stop()
	a.addr, w.reports = next, append(w.reports, netip.AddrPortFrom(next, 6082))
	cfg := w.hosts["b"].role("").config()
	cfg.NoPathCheck = true
	require.NoError(t, w.hosts["b"].node.Reconfigure(cfg))
	a.open(t, a.role("").config())
	require.NoError(t, c.SetDeadline(time.Now().Add(limit)))
	_, err = c.Read(make([]byte, 1))
	require.True(t, isReset(err), err)
}

// Connections used to hang if a host lost one of its addresses. Here it is the only one of its family, so
// routes vanish with it.
func TestAddressRemoved(t *testing.T) {
	skip.Long(t, "it waits 11 seconds for an address to be given up")
	t.Parallel()
	t.Run("the node address", func(t *testing.T) { removeAddress(t, true) })
	t.Run("another", func(t *testing.T) { removeAddress(t, false) })
}

func removeAddress(t *testing.T, ofNode bool) {
	t.Parallel() // most of it is waiting
	eachFamily(t, func(t *testing.T, v6 bool) {
		t.Parallel()
		w := newWorld(t, v6 == ofNode, "a", "b", "c")
		a, b, family := w.hosts["a"], w.hosts["b"], map[bool]int{true: 1}[v6]
		lost := at(near, 1)[family]
		atA, atB := netip.AddrPortFrom(lost.Addr(), port), netip.AddrPortFrom(at(near, 2)[family].Addr(), port)
		clients := []*lab.Host{w.client}
		if !v6 { // IPv6 keeps its routes through gateways
			clients = append(clients, w.clientBehindRouter(t))
		}
		for _, h := range w.hosts {
			cfg := h.role("").config()
			cfg.Services[0].Addrs, cfg.Services[0].Policy = []netip.Addr{h.Addr4(), h.Addr6()}, new(policies.RoundRobin)
			h.serve(t, port)
			h.open(t, cfg)
		}
		w.await(t)
		kept := netip.AddrPortFrom(at(near, 1)[1-family].Addr(), port)
		unharmed := []*conn{servedBy(t, w.client, kept, "a"), servedBy(t, w.client, atB, "b")}
		// Only the node address is taken over, and only with it does a keep its peers.
		ends, stays := atA, kept
		if ofNode {
			ends, stays = kept, atA
		}
		unharmed = append(unharmed, servedBy(t, w.client, stays, "b"))
		doomed := []*conn{servedBy(t, w.client, ends, "b")}
		for _, c := range clients {
			doomed = append(doomed, servedBy(t, c, atA, "a"), servedBy(t, c, atB, "a"))
		}
		eth0, err := a.Netlink().LinkByName("eth0")
		require.NoError(t, err)
		addr, err := netlink.ParseAddr(lost.String())
		require.NoError(t, err)
		require.NoError(t, a.Netlink().AddrDel(eth0, addr))

		eventually(t, "a takes nothing new", func() bool { return !a.node.Status().Services[service].Healthy })
		for i, c := range doomed {
			require.NoError(t, c.SetDeadline(time.Now().Add(limit)))
			_, err := c.Read(make([]byte, 1))
			require.True(t, isReset(err), "%d: %v", i, err)
		}
		eventually(t, "a peer that a still reaches has closed its socket", func() bool {
			flows, err := b.node.Connections()
			its := func(f dpr.FlowInfo) bool { return f.Client.String() == doomed[0].LocalAddr().String() }
			return ofNode || err == nil && !slices.ContainsFunc(slices.Collect(flows), its)
		})
		for _, c := range unharmed {
			require.NoError(t, c.echo())
		}

		require.NoError(t, a.Netlink().AddrAdd(eth0, addr))
		require.NoError(t, servedBy(t, w.client, atA, "a").echo())
	})
}

// clientBehindRouter adds a client that the hosts reach by their default route for IPv4.
func (w *world) clientBehindRouter(t *testing.T) *lab.Host {
	inside, outside, anywhere := at(near, 254), at(near+1, 254), netip.MustParsePrefix("0.0.0.0/0")
	_, err := w.lab.AddRouter("router", lab.Port{Addrs: inside}, lab.Port{Segment: "outside", Addrs: outside})
	require.NoError(t, err)
	client, err := w.lab.AddNode("distant", lab.Port{Segment: "outside", Addrs: at(near+1, 1)})
	require.NoError(t, err)
	require.NoError(t, client.AddRoute(anywhere, outside[0].Addr()))
	for _, h := range w.hosts {
		require.NoError(t, h.AddRoute(anywhere, inside[0].Addr()))
	}
	return client
}
