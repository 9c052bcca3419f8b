//go:build gossip

package main

import (
	"context"
	"errors"
	"net"

	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/gossip"
	"github.com/carom-dpr/carom/loadinfo/rrdns"
)

func init() {
	gossiping, answer = gossipAt, answerAt
}

// gossipAt returns a gossip transport on the kernel's sockets, or on those of a host in memory.
func gossipAt(p place, seeds []string) transport {
	if p.conn == nil {
		return gossip.Via(seeds...)
	}
	return func(host loadinfo.TransportConfig) (loadinfo.Transport, error) {
		g, err := gossip.New(gossip.Config{
			Table: host.Table, Keys: host.Keys, Logger: host.Logger, Conn: p.conn, Listener: p.ln, Advertise: p.at, Seeds: seeds, Dial: p.dial,
		})
		if err != nil {
			return nil, errors.Join(err, p.conn.Close(), p.ln.Close())
		}
		return g, nil
	}
}

func answerAt(ctx context.Context, b *loadinfo.Table, p place) error {
	conn, ln := net.PacketConn(p.conn), p.ln
	if p.conn == nil {
		var err error
		if conn, ln, err = rrdns.Listen(p.at); err != nil {
			return err
		}
	}
	s, err := rrdns.New(rrdns.Config{Table: b, Name: clusterName, TTL: dnsTTL})
	if err != nil {
		return errors.Join(err, conn.Close(), ln.Close())
	}
	return s.Run(ctx, conn, ln)
}
