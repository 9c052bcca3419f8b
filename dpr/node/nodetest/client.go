package nodetest

import (
	"cmp"
	"context"
	"encoding/binary"
	"net"
	"net/netip"
	"slices"
)

// A Client is an address from which a test dials, such as a user who returns. Only [Cluster.NewClient] makes one. Its
// methods may be called from several goroutines.
type Client struct {
	cluster *Cluster
	addr    netip.Addr
	err     error // why the address cannot be used
}

// NewClient returns a client with an address that no other has.
func (c *Cluster) NewClient() *Client {
	addr := clientAddr(c.clientCount.Add(1), c.hosts[0].cfg.Addr.Is6())
	return &Client{cluster: c, addr: addr, err: c.clients.AddAddr(addr)}
}

// clientAddr returns the address of the client with a number. Each client of IPv6 has a /64 of its own, as real ones do.
func clientAddr(number uint32, isIPv6 bool) netip.Addr {
	if isIPv6 {
		addr := netip.MustParseAddr("fd00::1").As16()
		binary.BigEndian.PutUint32(addr[4:], number)
		return netip.AddrFrom16(addr)
	}
	return netip.AddrFrom4([4]byte{10, byte(number >> 16), byte(number >> 8), byte(number)})
}

// Dial is [Client.Dial] from a new client.
func (c *Cluster) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	return c.NewClient().Dial(ctx, network, address)
}

// Addr returns the client's address, as servers see it.
func (c *Client) Addr() netip.Addr { return c.addr }

// Dial connects from a new port of the client, as [net.Dialer.DialContext] does, so it fits http.Transport. The network
// is tcp or udp. The address has a host's ID or address, and a port, such as "host0:80".
func (c *Client) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	if c.err != nil {
		return nil, c.err
	}
	hosts := c.cluster.hosts
	name, port, _ := net.SplitHostPort(address) // DialFrom reports a malformed address
	if i := slices.IndexFunc(hosts, func(h *host) bool { return h.cfg.ID == name }); i >= 0 {
		address = net.JoinHostPort(hosts[i].cfg.Addr.String(), port)
	}
	return c.cluster.clients.DialFrom(cmp.Or(ctx, context.Background()), c.addr, network, address)
}
