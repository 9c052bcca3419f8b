package main

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"
)

const (
	// clusterName is what clients look up with -dns.
	clusterName = "www.carom.test."
	dnsPort     = 53
	// dnsTTL is short, so that a run of a few seconds sees several answers.
	dnsTTL = time.Second
)

// A resolver finds hosts through the cluster's name. It caches each answer for its TTL, and uses its
// addresses in turn.
type resolver struct {
	dns     *net.Resolver
	network string // ip4 or ip6

	mu    sync.Mutex
	addrs []netip.Addr
	next  int
	until time.Time
}

// newResolver returns a resolver that queries the servers in turn, and connects to them with dial.
func newResolver(servers []netip.AddrPort, dial func(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error)) *resolver {
	r := &resolver{network: "ip4"}
	if servers[0].Addr().Is6() {
		r.network = "ip6"
	}
	next := 0
	r.dns = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		next++ // nextHost holds the lock
		return dial(ctx, network, servers[next%len(servers)])
	}}
	return r
}

// nextHost returns the index in hosts of the next host.
func (r *resolver) nextHost(ctx context.Context, hosts []netip.AddrPort) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if now := time.Now(); !now.Before(r.until) {
		addrs, err := r.dns.LookupNetIP(ctx, r.network, clusterName)
		if err != nil {
			return 0, err
		}
		r.addrs = addrs
		r.until = now.Add(dnsTTL)
	}
	r.next++
	addr := r.addrs[r.next%len(r.addrs)].Unmap()
	i := slices.IndexFunc(hosts, func(h netip.AddrPort) bool { return h.Addr() == addr })
	if i < 0 {
		return 0, fmt.Errorf("%s has the address %v, but no host does", clusterName, addr)
	}
	return i, nil
}
