package gossip

import (
	"errors"
	"net"
	"slices"
	"strconv"

	"github.com/carom-dpr/carom/internal/reports"
)

// Open returns a Gossip with sockets of its own, at the host's address. The host's Peers are added to the seeds.
// Seeds need no port here: the default is the host's own. Of cfg, only the seeds and the tuning count.
func Open(host reports.TransportConfig, cfg Config) (reports.Transport, error) {
	conn, listener, err := Listen(host.Addr)
	if err != nil {
		return nil, err
	}
	cfg.Table, cfg.Conn, cfg.Listener, cfg.Keys, cfg.Logger = host.Table, conn, listener, host.Keys, host.Logger
	cfg.Period, cfg.MinInterval = host.Period, min(host.Period, reports.DefaultMinInterval)
	cfg.Seeds = slices.Concat(cfg.Seeds, host.Peers)
	for i, seed := range cfg.Seeds {
		if _, _, err := net.SplitHostPort(seed); err != nil {
			cfg.Seeds[i] = net.JoinHostPort(seed, strconv.Itoa(int(host.Addr.Port())))
		}
	}
	g, err := New(cfg)
	if err != nil {
		return nil, errors.Join(err, conn.Close(), listener.Close())
	}
	return g, nil
}

// Via returns a transport that calls Open with these seeds.
func Via(seeds ...string) func(reports.TransportConfig) (reports.Transport, error) {
	return func(host reports.TransportConfig) (reports.Transport, error) { return Open(host, Config{Seeds: seeds}) }
}
