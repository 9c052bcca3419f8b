package node

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
)

// moveRetryInterval is the time after which a failed call of Config.MoveAddr is repeated.
const moveRetryInterval = 5 * time.Second

// An addrMover calls Config.MoveAddr for the addresses that should be routed to this host.
type addrMover struct {
	cfg     *Config
	cancel  map[netip.Addr]context.CancelFunc
	running sync.WaitGroup
}

func newAddrMover(cfg *Config) *addrMover {
	return &addrMover{cfg: cfg, cancel: make(map[netip.Addr]context.CancelFunc)}
}

// setAddrs starts to move the addresses that are new in the list, and stops moving those that have left it.
func (m *addrMover) setAddrs(ctx context.Context, addrs []netip.Addr) {
	if m.cfg.MoveAddr == nil {
		return
	}
	for a, cancel := range m.cancel {
		if !slices.Contains(addrs, a) {
			cancel()
			delete(m.cancel, a)
		}
	}
	for _, a := range addrs {
		if m.cancel[a] == nil {
			moving, cancel := context.WithCancel(ctx)
			m.cancel[a] = cancel
			m.running.Go(func() { m.move(moving, a) })
		}
	}
}

// move calls Config.MoveAddr until it succeeds.
func (m *addrMover) move(ctx context.Context, a netip.Addr) {
	for ctx.Err() == nil {
		err := m.cfg.MoveAddr(ctx, a)
		if err == nil || ctx.Err() != nil {
			return
		}
		m.cfg.Logger.Warn("an address cannot be moved to this host yet", "addr", a, "err", err)
		cadence.Sleep(ctx, moveRetryInterval)
	}
}
