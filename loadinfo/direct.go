package loadinfo

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/internal/input/setting"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/routine/cadence"
	"github.com/carom-dpr/carom/internal/routine/panics"
)

// direct is the default transport: it sends each report to all peers, and follows their names.
type direct struct {
	*reports.Broadcaster
	host     reports.TransportConfig
	addrs    []netip.AddrPort
	names    []string
	resolver resolve.Cache
}

func openDirect(host reports.TransportConfig) (reports.Transport, error) {
	d := &direct{host: host}
	own := host.Addr.Addr()
	for _, peer := range host.Peers {
		to, name, err := resolve.ParsePeer(peer, host.Addr.Port())
		switch {
		case err != nil:
			return nil, setting.HideKeys(fmt.Errorf("loadinfo: Peers: %q: %w", peer, err))
		case name != "":
			d.names = append(d.names, name)
		default:
			d.addrs = append(d.addrs, to)
		}
	}
	if len(host.Peers) == 0 {
		if own.Is6() {
			return nil, errors.New("loadinfo: Peers is empty, and IPv6 has no broadcast: list the hosts, or give a name that does")
		}
		d.addrs = []netip.AddrPort{netip.AddrPortFrom(resolve.BroadcastOf(own), host.Addr.Port())}
	}
	source, err := reports.NewSource(own)
	if err != nil {
		return nil, fmt.Errorf("loadinfo: %w", err)
	}
	conn, err := reports.Listen(netip.AddrPortFrom(listenAddrFor(own), host.Addr.Port()))
	if err != nil {
		return nil, err
	}
	d.Broadcaster, err = reports.NewBroadcaster(reports.BroadcasterConfig{
		Table:  host.Table,
		Conn:   source.Wrap(conn),
		To:     d.targets(),
		Period: host.Period,
		Keys:   host.Keys,
		Logger: host.Logger,
	})
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return d, nil
}

// listenAddrFor returns the address at which a host receives reports. That is the unspecified one, since a socket that is
// bound to one address gets no broadcasts. A loopback address stays, so that one machine can have several hosts.
func listenAddrFor(own netip.Addr) netip.Addr {
	switch {
	case own.IsLoopback():
		return own
	case own.Is6():
		return netip.IPv6Unspecified()
	}
	return netip.IPv4Unspecified()
}

// targets returns the destinations of reports. Unlike a node it accepts loopback addresses for a name,
// so that one machine can have several hosts.
func (d *direct) targets() []netip.AddrPort {
	list := slices.Clone(d.addrs)
	for _, name := range d.names {
		for _, a := range d.resolver.Addrs(name) {
			list = append(list, netip.AddrPortFrom(a, d.host.Addr.Port()))
		}
	}
	return resolve.Targets(list, d.host.Addr)
}

func (d *direct) Run(ctx context.Context) error {
	var resolving panics.Group
	defer resolving.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	resolving.Go(ctx, func() {
		for len(d.names) > 0 && ctx.Err() == nil {
			d.resolver.Refresh(ctx, resolve.NetworkOf(d.host.Addr.Addr()), d.names, d.host.Logger)
			_ = d.SetTargets(d.targets()) // fails only for addresses that targets leaves out
			cadence.Sleep(ctx, resolve.Interval)
		}
	})
	return d.Broadcaster.Run(ctx)
}
