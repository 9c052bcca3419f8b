package gossip

import (
	"errors"

	"github.com/carom-dpr/carom/internal/reports"
)

// Open returns a Gossip with sockets of its own, at the host's address. Of cfg, only the tuning counts.
func Open(host reports.TransportConfig, cfg Config) (reports.Transport, error) {
	conn, listener, err := Listen(host.Addr)
	if err != nil {
		return nil, err
	}
	cfg.Table, cfg.Conn, cfg.Listener, cfg.Keys, cfg.Logger = host.Table, conn, listener, host.Keys, host.Logger
	cfg.Period, cfg.Seeds = host.Period, host.Peers
	g, err := New(cfg)
	if err != nil {
		return nil, errors.Join(err, conn.Close(), listener.Close())
	}
	return g, nil
}
