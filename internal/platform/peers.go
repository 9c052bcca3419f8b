package platform

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/util/setting"
)

// This file has the ways to the peers that a router shares with a machine that retires its host.

// PathRetire is the path of the call that tells a peer that this host is gone for good.
const PathRetire = "/retire"

// ResolveTimeout limits a lookup that a start or a reload waits for.
const ResolveTimeout = 2 * time.Second

// OpenTransport opens the specification's Transport if that is set. Otherwise it returns the default transport, which sends
// reports over conn.
func OpenTransport(c *spec.Spec, names *resolve.Cache, table *reports.Table, conn reports.PacketConn) (reports.Transport, error) {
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
		To:     c.ReportTargets(names),
		Period: c.Period,
		Keys:   c.Keyring,
		Logger: c.Logger,
	})
}

// ResolvePeerNames looks up the names in Peers, for at most limit, and stores their addresses in names.
func ResolvePeerNames(ctx context.Context, c *spec.Spec, names *resolve.Cache, limit time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	names.Refresh(ctx, resolve.NetworkOf(c.Addr), c.PeerNames(), c.Logger)
}
