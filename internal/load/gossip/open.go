package gossip

import (
	"errors"
	"fmt"
	"net"

	"github.com/carom-dpr/carom/internal/load/reports"
)

// Open returns a Gossip with sockets of its own, at the host's address. The table, keys, logger, period and
// seeds come from host, and replace those of cfg.
func Open(host reports.TransportConfig, cfg Config) (reports.Transport, error) {
	listener, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(host.Addr))
	if err != nil {
		return nil, fmt.Errorf("gossip: listen for streams on %v: %w", host.Addr, err)
	}
	conn, err := reports.Listen(host.Addr)
	if err != nil {
		return nil, errors.Join(err, listener.Close())
	}
	cfg.Table = host.Table
	cfg.Conn = conn
	cfg.Listener = listener
	cfg.Keys = host.Keys
	cfg.Logger = host.Logger
	cfg.Period = host.Period
	cfg.Seeds = host.Peers
	g, err := New(cfg)
	if err != nil {
		return nil, errors.Join(err, conn.Close(), listener.Close())
	}
	return g, nil
}
