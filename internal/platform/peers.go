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
func OpenTransport(sp *spec.Spec, names *resolve.Cache, table *reports.Table, conn reports.PacketConn) (reports.Transport, error) {
	if sp.Transport != nil {
		t, err := sp.Transport(reports.TransportConfig{
			Table:  table,
			Keys:   sp.Keyring,
			Addr:   netip.AddrPortFrom(sp.Addr, sp.ReportPort),
			Peers:  sp.Peers,
			Period: sp.Period,
			Logger: sp.Logger,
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
		To:     sp.ReportTargets(names),
		Period: sp.Period,
		Keys:   sp.Keyring,
		Logger: sp.Logger,
	})
}

// ResolvePeerNames looks up the names in Peers, for at most limit, and stores their addresses in names.
func ResolvePeerNames(ctx context.Context, sp *spec.Spec, names *resolve.Cache, limit time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	names.Refresh(ctx, resolve.NetworkOf(sp.Addr), sp.PeerNames(), sp.Logger)
}
