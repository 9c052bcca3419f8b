package node

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/loadinfo"
)

func TestWhoIsAdmitted(t *testing.T) {
	peer := netip.MustParseAddr("192.0.2.2")
	list := func(addr string) []netip.AddrPort {
		return []netip.AddrPort{netip.AddrPortFrom(netip.MustParseAddr(addr), 6082)}
	}
	for name, tt := range map[string]struct {
		cfg  Config
		want bool
	}{
		"listed":              {Config{Report: list("192.0.2.2")}, true},
		"listed in IPv6 form": {Config{Report: list("::ffff:192.0.2.2")}, true},
		"another is listed":   {Config{Report: list("192.0.2.3")}, false},
		"broadcast":           {Config{Report: list("192.0.2.255")}, false},
		"with a key":          {Config{Keys: make([]loadinfo.Key, 1)}, true},
		"in so many words":    {Config{AcceptUnlisted: true}, true},
	} {
		require.Equal(t, tt.want, tt.cfg.admits(peer), name)
	}
}
