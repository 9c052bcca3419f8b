package node

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"sync"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/hostnet"
	"github.com/carom-dpr/carom/internal/control"
	"github.com/carom-dpr/carom/internal/ownport"
)

// Leave tells the peers to reset the connections that they serve for this host. They cannot know that
// nothing forwards these any more, and would keep them until their servers close them. Use it when a
// host leaves for good: stop the node, call Leave with its configuration, and then call hostnet.Remove.
// It takes at most 10 seconds. The error names the peers that could not be told; all others were.
func Leave(cfg Config) error {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return err
	}
	peers, err := hostnet.Left(cfg.Pin)
	if err != nil {
		return err
	}
	return cfg.leave(peers)
}

func (c *Config) leave(peers []dpr.Peer) error {
	if len(peers) == 0 {
		return nil
	}
	ring, err := c.keyring()
	if err != nil {
		return err
	}
	ln, err := ownport.ListenTCP(netip.AddrPortFrom(c.Addr, c.TunnelPort)) // so that no node starts meanwhile
	if err != nil {
		return fmt.Errorf("node: TunnelPort %d: %w", c.TunnelPort, err)
	}
	defer ln.Close()
	channel, err := control.New(control.Config{
		ID: c.ID, Keys: ring, Listener: ln, Dial: c.dialer(), Log: c.Logger,
		Known: func(netip.Addr) bool { return false }, Handler: http.NotFoundHandler(),
	})
	if err != nil {
		return err
	}
	defer channel.Renew()
	errs, telling := make([]error, len(peers)), sync.WaitGroup{}
	for i, p := range peers {
		telling.Go(func() {
			to := control.Target{ID: p.Name, Addr: netip.AddrPortFrom(p.Node.Addr(), c.TunnelPort)}
			errs[i] = channel.Ask(context.Background(), to, askLeave, nil, nil)
		})
	}
	telling.Wait()
	return errors.Join(errs...)
}
