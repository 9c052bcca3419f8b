package realnet

import (
	"bytes"
	"net"
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// A site is a server's ports on its host.
type site struct {
	name                  string
	stream, web, datagram uint16
}

// The servers are not adapted to carom: one is bound to its host's own address, and none sets the source
// address of its datagrams.
var (
	onHost      = site{"host", port, 8080, 5000}
	inContainer = site{"container", 81, 8081, 5001}
)

// services returns a host's services, which b serves.
func (s site) services(h *host) []node.Service {
	policy, both := dprtest.SendTo("b"), h.Addrs()
	return []node.Service{
		{Name: s.name + " stream", Port: s.stream, Policy: policy},
		{Name: s.name + " web", Port: s.web, Policy: policy, Addrs: both},
		{Name: s.name + " datagrams", Proto: dpr.UDP, Port: s.datagram, Policy: policy},
	}
}

// HTTP, long transfers and long datagrams work in every forwarding mode.
func TestEveryForwardingMode(t *testing.T) {
	logtest.Expect(t, logtest.ServerDown)
	t.Parallel()
	for _, tt := range []struct {
		name         string
		place        byte // b's network
		antiSpoofing bool
		mode         dpr.ForwardingMode
	}{
		{"same link, direct", near, false, dpr.L2},
		{"same link, through the entry host", near, true, dpr.TunnelAndBack},
		{"routed, direct", far, false, dpr.Tunnel},
		{"routed, through the entry host", far, true, dpr.TunnelAndBack},
	} {
		for family, v6 := range families {
			t.Run(tt.name+", "+family, func(t *testing.T) {
				t.Parallel() // half of it is waiting
				w := newRoutedWorld(t, v6, map[string]byte{"b": tt.place})
				if tt.antiSpoofing {
					w.dropSpoofed(t)
				}
				hosts := w.serveSites(t)
				a, b := w.hosts["a"], w.hosts["b"]
				a.awaitMode(t, "b", tt.mode)
				away := w.addAt(t, remote, "away", 102)
				for _, s := range []site{onHost, inContainer} {
					t.Run(s.name, func(t *testing.T) {
						s.requireServed(t, w.client, a, 16*mebibyte)
						s.requireServed(t, away, a, mebibyte)
					})
				}
				t.Run("hairpin", func(t *testing.T) { onHost.requireServedBy(t, "a", b.Host, a, mebibyte) })
				t.Run("no ICMP", func(t *testing.T) { w.requireServedWithoutICMP(t, hosts) })
			})
		}
	}
}

// serveSites starts the nodes, and the servers of b. It returns the hosts that the servers
// are on.
func (w *world) serveSites(t *testing.T) []*lab.Host {
	t.Helper()
	b := w.hosts["b"]
	inner, err := w.lab.AddContainer(b.Host, "b-container", lab.PublishedPort{Network: "tcp", Port: inContainer.stream, To: onHost.stream},
		lab.PublishedPort{Network: "tcp", Port: inContainer.web, To: onHost.web},
		lab.PublishedPort{Network: "udp", Port: inContainer.datagram, To: onHost.datagram})
	require.NoError(t, err)
	container := &host{Host: inner, w: w, addr: b.addr}
	for _, h := range []*host{w.hosts["a"], b, container} {
		h.serve(t, onHost.stream)
		h.serveName(t, onHost.web)
		h.serveDatagrams(t, onHost.datagram)
	}
	// A router that is starting or late leaves connections to its own host.
	w.hosts["a"].serve(t, inContainer.stream)
	w.hosts["a"].serveName(t, inContainer.web)
	for _, h := range w.hosts {
		cfg := h.role("").config()
		cfg.Services = append(onHost.services(h), inContainer.services(h)...)
		cfg.AliasPrefixes = []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0")} // the hosts have networks of their own
		h.open(t, cfg)
	}
	return []*lab.Host{b.Host, inner}
}

// requireServed requires that host b serves a client that dials host a.
func (s site) requireServed(t *testing.T, client *lab.Host, a *host, size int64) {
	t.Helper()
	s.requireServedBy(t, "b", client, a, size)
}

// requireServedBy connects until the named host serves. On a busy machine a's router may be late, and
// then a serves the connection itself. No connection may fail.
func (s site) requireServedBy(t *testing.T, name string, client *lab.Host, a *host, size int64) {
	t.Helper()
	for _, addr := range a.Addrs() {
		for range polls(t, "HTTP is served by "+name) {
			if get(t, client, netip.AddrPortFrom(addr, s.web)) == name {
				break
			}
		}
	}
	eventually(t, "datagrams", func() bool { return echoes(t, client, a.at(s.datagram), 4000) })
	c := servedBy(t, client, a.at(s.stream), name)
	c.upload(t, size)
	c.download(t, size)
}

// requireServedWithoutICMP requires that TCP finds the path MTU without ICMP from routers. It uses a
// client whose path MTU nobody has cached.
func (w *world) requireServedWithoutICMP(t *testing.T, servers []*lab.Host) {
	t.Helper()
	client := w.addAt(t, remote, "uninformed", 103)
	for _, r := range w.routers {
		dropTooBig(t, r)
	}
	for _, h := range append(servers, client) {
		require.NoError(t, h.SetSysctl("net.ipv4.tcp_mtu_probing", "1"))
		require.NoError(t, h.SetSysctl("net.ipv4.tcp_retries1", "1")) // soon
	}
	for _, s := range []site{onHost, inContainer} {
		t.Run(s.name, func(t *testing.T) {
			c := servedBy(t, client, w.hosts["a"].at(s.stream), "b")
			c.upload(t, mebibyte)
			c.download(t, mebibyte)
		})
	}
}

// dropTooBig stops a router from reporting packets that are too long.
func dropTooBig(t *testing.T, router *lab.Host) {
	t.Helper()
	router.Nft(t, `table inet silence { chain output { type filter hook output priority filter
		icmp type destination-unreachable drop
		icmpv6 type packet-too-big drop
	}; }`)
}

// get returns the response to a request, which must succeed.
func get(t *testing.T, from *lab.Host, to netip.AddrPort) string {
	t.Helper()
	body, err := from.Get("http://"+to.String(), limit)
	require.NoError(t, err)
	return body
}

// serveDatagrams replies to each datagram with its bytes reversed. It uses a wildcard socket, and ignores
// the datagram's destination address.
func (h *host) serveDatagrams(t *testing.T, port uint16) {
	t.Helper()
	h.serveDatagramsAt(t, netip.AddrPortFrom(netip.IPv6Unspecified(), port)) // dual-stack
}

func (h *host) serveDatagramsAt(t *testing.T, at netip.AddrPort) {
	t.Helper()
	h.replyToDatagrams(t, at, func(b []byte, _ net.Addr) []byte { return reversed(b) })
}

// replyToDatagrams serves an address until the test ends, or until the returned socket is closed.
func (h *host) replyToDatagrams(t *testing.T, at netip.AddrPort, reply func(b []byte, from net.Addr) []byte) net.PacketConn {
	t.Helper()
	socket := h.ListenPacketForTest(t, "udp", at.String())
	var serving sync.WaitGroup
	serving.Go(func() { lab.ServeDatagrams(socket, reply) })
	t.Cleanup(serving.Wait)
	t.Cleanup(func() { socket.Close() })
	return socket
}

// echoes reports whether a datagram comes back from the address that it went to.
func echoes(t *testing.T, from *lab.Host, to netip.AddrPort, size int64) bool {
	t.Helper()
	c := from.DialForTest(t, "udp", to.String())
	defer c.Close()
	want := randomBytes(size)
	got := make([]byte, dpr.MaxPacket)
	if _, err := c.Write(want); err != nil {
		return false
	}
	require.NoError(t, c.(*net.UDPConn).SetReadDeadline(time.Now().Add(limit/100)))
	n, err := c.Read(got)
	return err == nil && bytes.Equal(reversed(want), got[:n])
}
