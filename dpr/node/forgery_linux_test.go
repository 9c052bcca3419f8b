package node_test

import (
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// Without the key, an attacker can neither become a member nor impersonate one.
func TestForgedReports(t *testing.T) {
	logtest.Expect(t, "report-refused")
	t.Parallel()
	w := newCluster(t, false, map[string]string{"a": "", "b": ""})
	a, b := w.hosts["a"], w.hosts["b"]
	mallory := reports.Report{
		ID: "mallory", Incarnation: uint64(time.Now().UnixNano()), Seq: 1, Weight: 100,
		Node:      netip.AddrPortFrom(w.evil.Addr4(), gue.Port),
		Frontends: []netip.Addr{w.evil.Addr4()},
		Services:  []reports.ServiceReport{{ID: reports.HashService(service), Weight: 100, Healthy: true, Frontends: []netip.Addr{w.evil.Addr4()}}},
	}
	drained := mallory // impersonates b, which would get no more connections
	drained.ID, drained.Node, drained.State = "b", b.at(gue.Port), reports.Draining
	old := drained
	old.Incarnation = 1

	for _, c := range []struct {
		name   string
		report reports.Report
		key    string
		count  func(reports.Stats) uint64
	}{
		{"new host, wrong key", mallory, wrongKey, func(s reports.Stats) uint64 { return s.Foreign }},
		{"member, wrong key", drained, wrongKey, func(s reports.Stats) uint64 { return s.UnknownKey + s.BadTag }},
		{"member, recorded in a former incarnation", old, secret, func(s reports.Stats) uint64 { return s.Replayed }},
	} {
		t.Run(c.name, func(t *testing.T) {
			ring, err := reports.NewKeyring(c.key)
			require.NoError(t, err)
			msg, err := c.report.Append(nil, ring)
			require.NoError(t, err)
			before := a.node.Control().Status().Reports
			sendUDP(t, w.evil, a.at(6082), msg)
			eventually(t, "it is counted", func() bool { return c.count(a.node.Control().Status().Reports) > c.count(before) })
			require.Zero(t, member(a.node, "mallory"))
			require.NotEqual(t, reports.Draining, member(a.node, "b").State)
		})
	}
	t.Logf("reports: %+v", a.node.Control().Status().Reports)
}

func sendUDP(t *testing.T, from *lab.Host, to netip.AddrPort, msg []byte) {
	t.Helper()
	c, err := from.ListenPacket("udp", netip.AddrPortFrom(from.Addr4(), 0).String())
	require.NoError(t, err)
	defer c.Close()
	_, err = c.WriteTo(msg, net.UDPAddrFromAddrPort(to))
	require.NoError(t, err)
}

const wrongKey = "ffeeddccbbaa99887766554433221100"

// sshPort stands for a private service that a firewall would hide from the network.
const sshPort = 22

// Without the key nothing gets through the tunnel, even from a peer's address. With the key, only the
// services are reachable.
func TestForgedTunnelPackets(t *testing.T) {
	t.Parallel()
	w := newCluster(t, false, map[string]string{"a": "", "b": ""})
	a, b := w.hosts["a"], w.hosts["b"]
	a.serve(t, sshPort)
	right := secret
	peer := b.at(gue.Port)

	syn := func(to uint16) []byte {
		from := netip.AddrPortFrom(w.client.Addr4(), 40000)
		return dprtest.TCP(from, b.at(to), dprtest.Options{Flags: dprtest.SYN, Seq: 1})
	}
	for _, c := range []struct {
		name   string
		key    string
		from   netip.AddrPort
		packet []byte
		count  func(status.Status) uint64
	}{
		{"wrong key", wrongKey, peer, syn(port), dropped("bad-cookie")},
		{"right key, no peer", right, netip.AddrPortFrom(w.evil.Addr4(), gue.Port), syn(port), dropped("unknown-peer")},
		{"right key, no service's port", right, peer, syn(sshPort), notService},
		{"right key, no service's protocol", right, peer,
			dprtest.UDP(b.at(6082), b.at(port), dprtest.Options{}), notService},
		{"right key, echo request", right, peer, dprtest.ICMP(w.client.Addr4(), b.addr, 8, 0, 0, dprtest.Options{}), notService},
	} {
		t.Run(c.name, func(t *testing.T) {
			eventually(t, "the kernel has not got it", func() bool { // apart from control channel traffic
				before, received := a.node.Control().Status(), snmp(t, a.Host, "Tcp:", "InSegs")
				w.forge(t, encapsulate(t, c.from, a.at(gue.Port), c.packet, c.key))
				eventually(t, "it is counted", func() bool { return c.count(a.node.Control().Status()) > c.count(before) })
				return received == snmp(t, a.Host, "Tcp:", "InSegs")
			})
		})
	}
	t.Run("right key, service", func(t *testing.T) { // shows that the forgeries fail for the right reason
		before, received := a.node.Control().Status(), snmp(t, a.Host, "Tcp:", "InSegs")
		w.forge(t, encapsulate(t, peer, a.at(gue.Port), syn(port), right))
		eventually(t, "the kernel has got it", func() bool { return snmp(t, a.Host, "Tcp:", "InSegs") > received })
		require.Equal(t, before.DatapathStats.FromPeers+1, a.node.Control().Status().DatapathStats.FromPeers)
	})
}

func dropped(why string) func(status.Status) uint64 {
	return func(s status.Status) uint64 { return s.DatapathStats.Dropped[why] }
}

func notService(s status.Status) uint64 { return s.DatapathStats.NotService }

// encapsulate returns the packet as a peer with that key sends it.
func encapsulate(t *testing.T, from, to netip.AddrPort, packet []byte, key string) []byte {
	t.Helper()
	var sent datagram
	u, err := gue.Open(gue.Config{Addr: from, Keys: []string{key}, Conn: &sent})
	require.NoError(t, err)
	require.NoError(t, u.SetPeers([]dpr.Peer{{ID: 1, Node: to}}))
	p := dpr.Packet{Buf: append(make([]byte, dpr.Headroom), packet...), Off: dpr.Headroom, Len: len(packet), Peer: 1}
	n, err := u.Write([]dpr.Packet{p})
	require.NoError(t, err)
	require.Equal(t, 1, n)
	return dprtest.UDP(from, to, dprtest.Options{Payload: sent})
}

// A datagram records what is sent.
type datagram []byte

func (d *datagram) WriteToUDPAddrPort(b []byte, _ netip.AddrPort) (int, error) {
	*d = append(*d, b...)
	return len(b), nil
}

func (*datagram) ReadFromUDPAddrPort([]byte) (int, netip.AddrPort, error) { panic("nobody reads") }

func (*datagram) Close() error { return nil }
