package gossip

import (
	"errors"
	"net"
	"strconv"

	"github.com/carom-dpr/carom/loadinfo"
)

// Via returns a function that opens a Gossip with its sockets, for the field Transport of node.Config:
//
//	Transport: gossip.Via("10.0.0.2", "www.example.org"),
//
// The seeds are as in [Config], but need no port: the default is this host's own, over
// UDP and TCP. For other settings, or other sockets, write such a function around [New].
func Via(seeds ...string) func(loadinfo.TransportConfig) (loadinfo.Transport, error) {
	return func(host loadinfo.TransportConfig) (loadinfo.Transport, error) {
		conn, listener, err := Listen(host.Addr)
		if err != nil {
			return nil, err
		}
		cfg := Config{
			Table: host.Table, Conn: conn, Listener: listener, Keys: host.Keys, Logger: host.Logger,
			Period: host.Period, MinInterval: min(host.Period, loadinfo.DefaultMinInterval),
		}
		for _, seed := range seeds {
			if _, _, err := net.SplitHostPort(seed); err != nil {
				seed = net.JoinHostPort(seed, strconv.Itoa(int(host.Addr.Port())))
			}
			cfg.Seeds = append(cfg.Seeds, seed)
		}
		g, err := New(cfg)
		if err != nil {
			return nil, errors.Join(err, conn.Close(), listener.Close())
		}
		return g, nil
	}
}
