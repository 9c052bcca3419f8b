//go:build race

package control

import (
	"crypto/tls"
	"net"
	"net/http"
	"net/netip"
	"testing"
	"time"

	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestGuestsPairwise(t *testing.T) {
	var c *Channel
	var g *guest
	conn, _ := net.Pipe()
	k := &keys{client: new(http.Transport)}
	pairwise.After(func() {
		c = &Channel{guests: map[netip.Addr][]*guest{}, work: work{rested: map[netip.Addr]time.Time{}}}
		c.cfg.Known = func(netip.Addr) bool { return true }
		c.keys.Store(k)
		g = c.admit(conn)
	},
		func() { c.admit(conn) },
		func() { c.track(tls.Server(g, nil), http.StateActive) },
		func() { c.replaceKeys(k) },
		func() { c.work.spend(g.from, 1) },
		func() { c.work.pause(g.from) },
	)
}
