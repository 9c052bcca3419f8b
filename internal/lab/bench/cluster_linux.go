package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// runIfChild does not return in the child processes of a cluster.
func runIfChild() {
	launch.Main(new(nodeRole), new(serverRole), new(clientRole), new(parkingRole), new(crowdRole), new(webClientRole), new(callerRole))
}

// A cluster is what all measurements with real kernels have: hosts for routers, and a client.
type cluster struct {
	*launch.Cluster
	client  *lab.Host
	sockets []io.Closer // those that this process has on the hosts
}

// clientNumber is the last byte of the client's addresses.
const clientNumber = 254

var sysctls = map[string]string{
	// One connection per request needs a port each.
	"net.ipv4.ip_local_port_range":     "1024 65535",
	"net.ipv4.ip_local_reserved_ports": "6080-6082,8080", // routers and servers that start later need these
	"net.ipv4.tcp_tw_reuse":            "1",
	"net.core.somaxconn":               "4096",
	// Cached round-trip times would carry over from one measurement to the next.
	"net.ipv4.tcp_no_metrics_save":      "1",
	"net.ipv4.conf.all.send_redirects":  "0",
	"net.ipv4.conf.eth0.send_redirects": "0",
}

// newCluster creates the hosts. By default they are on the client's network.
func newCluster(ctx context.Context, cfg launch.Config) (c cluster, err error) {
	if err := lab.Available(); err != nil {
		return c, err
	}
	cfg.Sysctls = sysctls
	if cfg.Port == nil {
		cfg.Port = func(i int) lab.Port { return port(0, i+1) }
	}
	if c.Cluster, err = launch.New(ctx, cfg); err != nil {
		return c, err
	}
	if c.client, err = c.AddHost("client", port(0, clientNumber)); err != nil {
		return c, errors.Join(err, c.Close())
	}
	return c, nil
}

// listen opens a TCP port of a host until the cluster is closed.
func (c *cluster) listen(h *lab.Host, port int) (net.Listener, error) {
	ln, err := h.Listen("tcp", fmt.Sprintf(":%d", port))
	if err == nil {
		c.sockets = append(c.sockets, ln)
	}
	return ln, err
}

// close closes the sockets, and removes the cluster.
func (c *cluster) close() error {
	for _, s := range c.sockets {
		s.Close()
	}
	return c.Close()
}

// port returns the interface whose addresses end in the number, on network 0 or 1.
func port(network byte, number int) lab.Port {
	return lab.Port{Segment: []string{"", "far"}[network], Addrs: []netip.Prefix{
		netip.PrefixFrom(netip.AddrFrom4([4]byte{198, 18, network, byte(number)}), 24),
		netip.PrefixFrom(netip.AddrFrom16([16]byte{0: 0xfd, 7: network, 15: byte(number)}), 64),
	}, MAC: net.HardwareAddr{0x02, 0, 0, 0, network, byte(number)}}
}

// reportAddrs returns the addresses at which the hosts' routers receive load reports.
func reportAddrs(hosts []*lab.Host) (list []netip.AddrPort) {
	for _, h := range hosts {
		list = append(list, netip.AddrPortFrom(h.Addr4(), reports.DefaultPort))
	}
	return list
}

// defaultRouter returns the role of the i-th host's router, with the default policy. It is ready when it reaches all peers.
func (c *cluster) defaultRouter(i int) *nodeRole {
	h := c.Hosts[i]
	return &nodeRole{ID: h.Name(), Addr: h.Addr4(), Peers: reportAddrs(c.Hosts), Policy: "least-connections", AwaitPeers: true}
}

// callServer sends a command to a bulk server and returns the n bytes of its response.
func (c *cluster) callServer(from *lab.Host, to netip.Addr, cmd byte, n int) ([]byte, error) {
	const timeout = 5 * time.Second
	ctx, cancel := context.WithTimeout(c.Context(), timeout)
	defer cancel()
	conn, err := from.DialContext(ctx, "tcp", netip.AddrPortFrom(to, bulkPort).String())
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(timeout))
	if _, err := conn.Write([]byte{cmd}); err != nil {
		return nil, err
	}
	response := make([]byte, n)
	_, err = io.ReadFull(conn, response)
	return response, err
}
