package config

import (
	"net"
	"net/netip"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/internal/lab"
)

// The files that the guide shows are valid on a host that has nothing but an address and a default route.
func TestFilesOfTheMigrationGuide(t *testing.T) {
	l := lab.NewForTest(t)
	h, err := l.AddHost("a", netip.PrefixFrom(ownAddr, 24))
	require.NoError(t, err)
	require.NoError(t, h.Netlink().RouteAdd(&netlink.Route{Gw: net.ParseIP("192.0.2.254")}))
	guide, err := os.ReadFile("../../../docs/MIGRATING.md")
	require.NoError(t, err)
	files, key := regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllStringSubmatch(string(guide), -1), secretFile(t)
	require.Len(t, files, 5)
	for _, file := range files {
		var s *Settings
		require.NoError(t, h.Do(func() (err error) {
			s, err = parseSettings("f", []byte(strings.ReplaceAll(file[1], "/etc/carom/key", key)))
			return err
		}), file[1])
		require.Equal(t, ownAddr, s.Addr)
		require.NotNil(t, s.Services[0].Check)
		require.Empty(t, s.doc.warns)
	}
}
