package main

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/loadinfo"
)

const (
	// clusterName is what clients look up with -dns.
	clusterName = "www.carom.test."
	dnsPort     = 53
	// dnsTTL is short, so that a run of a few seconds sees several answers.
	dnsTTL = time.Second
)

// seeds returns the hosts through which gossip finds the others: the first two.
func seeds(peers []netip.AddrPort) (list []string) {
	for _, p := range peers[:min(2, len(peers))] {
		list = append(list, p.String())
	}
	return list
}

// A transport is a node.Config.Transport.
type transport = func(loadinfo.TransportConfig) (loadinfo.Transport, error)

// A place is the address of a host's gossip or name server. Without sockets, kernel sockets are
// opened there.
type place struct {
	at   netip.AddrPort
	conn interface {
		net.PacketConn
		loadinfo.PacketConn
	}
	ln   net.Listener
	dial dialer // for gossip
}

// The packages for -gossip memberlist and -dns take long to compile, so they are only included with
// the build tag gossip.
var (
	// gossiping returns a transport for a node.
	gossiping func(p place, seeds []string) transport
	// answer runs a name server for the cluster's name until ctx is done, and closes the sockets.
	answer func(ctx context.Context, b *loadinfo.Table, p place) error
)

// A resolver finds hosts through the cluster's name. It caches each answer for its TTL, and uses its
// addresses in turn.
type resolver struct {
	resolver *net.Resolver
	network  string // ip4 or ip6

	mu    sync.Mutex
	addrs []netip.Addr
	next  int
	until time.Time
}

// newResolver returns a finder that asks the servers in turn, and connects to them with dial.
func newResolver(servers []netip.AddrPort, dial func(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error)) *resolver {
	f := &resolver{network: "ip4"}
	if servers[0].Addr().Is6() {
		f.network = "ip6"
	}
	next := 0
	f.resolver = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		next++ // find holds the lock
		return dial(ctx, network, servers[next%len(servers)])
	}}
	return f
}

// nextHost returns the index in hosts of the next host.
func (f *resolver) nextHost(ctx context.Context, hosts []netip.AddrPort) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if now := time.Now(); !now.Before(f.until) {
		addrs, err := f.resolver.LookupNetIP(ctx, f.network, clusterName)
		if err != nil {
			return 0, err
		}
		f.addrs, f.until = addrs, now.Add(dnsTTL)
	}
	f.next++
	addr := f.addrs[f.next%len(f.addrs)].Unmap()
	i := slices.IndexFunc(hosts, func(h netip.AddrPort) bool { return h.Addr() == addr })
	if i < 0 {
		return 0, fmt.Errorf("%s has the address %v, but no host does", clusterName, addr)
	}
	return i, nil
}
