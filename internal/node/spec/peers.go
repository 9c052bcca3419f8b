package spec

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/util/setting"
)

// MaxPeers limits the hosts that this one knows. The kernel's maps have room for 4096.
const MaxPeers = 3072

// ResolveTimeout limits a lookup that a start or a reload waits for.
const ResolveTimeout = 2 * time.Second

// OpenTransport opens c.Transport if that is set. Otherwise it returns the default transport, which sends reports over
// conn.
func (c *Spec) OpenTransport(table *reports.Table, conn reports.PacketConn) (reports.Transport, error) {
	if c.Transport != nil {
		t, err := c.Transport(reports.TransportConfig{
			Table:  table,
			Keys:   c.Keyring,
			Addr:   netip.AddrPortFrom(c.Addr, c.ReportPort),
			Peers:  c.Peers,
			Period: c.Period,
			Logger: c.Logger,
		})
		if err == nil && t == nil {
			err = errors.New("it returned nil and no error: return a transport")
		}
		if _, namesField := errors.AsType[*setting.Error](err); err != nil && !namesField {
			err = fmt.Errorf("node: %w", setting.Within("Transport", err))
		}
		return t, err
	}
	return reports.NewBroadcaster(reports.BroadcasterConfig{
		Table:  table,
		Conn:   conn,
		To:     c.ReportTargets(),
		Period: c.Period,
		Keys:   c.Keyring,
		Logger: c.Logger,
	})
}

// PeerNames returns the DNS names in Peers. It returns nil if c.Transport is set, since a Transport looks them up by
// itself.
func (c *Spec) PeerNames() (names []string) {
	for _, peer := range c.Peers {
		if _, name, _ := resolve.ParsePeer(peer, c.ReportPort); name != "" && c.Transport == nil {
			names = append(names, name)
		}
	}
	return names
}

// ListedPeers returns the literal addresses in Peers, and the addresses to which its DNS names were last resolved. Of
// the resolved addresses it keeps only unicast ones that are not loopback addresses.
func (c *Spec) ListedPeers() (list []netip.AddrPort) {
	for _, peer := range c.Peers {
		addr, name, _ := resolve.ParsePeer(peer, c.ReportPort) // it was validated
		if name == "" {
			list = append(list, addr)
			continue
		}
		for _, a := range c.Resolver.Addrs(name) {
			canBePeer := frontends.IsUnicast(a) && !a.IsLoopback() // A host's own name often leads to a loopback address.
			to := netip.AddrPortFrom(a, c.ReportPort)
			if canBePeer && !slices.Contains(list, to) {
				list = append(list, to)
			}
		}
	}
	return list
}

// ReportTargets returns the destinations of reports.
func (c *Spec) ReportTargets() []netip.AddrPort {
	return resolve.Targets(c.ListedPeers(), netip.AddrPortFrom(c.Addr, c.ReportPort))
}

// ResolvePeerNames looks up the names in Peers, for at most limit.
func (c *Spec) ResolvePeerNames(ctx context.Context, limit time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	c.Resolver.Refresh(ctx, resolve.NetworkOf(c.Addr), c.PeerNames(), c.Logger)
}
