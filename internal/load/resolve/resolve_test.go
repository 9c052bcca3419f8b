package resolve

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestANameKeepsItsLastAddresses(t *testing.T) {
	var log strings.Builder
	var answer []netip.Addr
	c := Cache{Lookup: func(context.Context, string, string) ([]netip.Addr, error) {
		if answer == nil {
			return nil, errors.New("no such host")
		}
		return answer, nil
	}}
	refresh := func(with ...netip.Addr) []netip.Addr {
		answer = with
		c.Refresh(t.Context(), "ip", []string{"www"}, slog.New(slog.NewTextHandler(&log, nil)))
		return c.Addrs("www")
	}
	one, two := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")
	require.Equal(t, []netip.Addr{one, two}, refresh(two, netip.AddrFrom16(one.As16())))
	require.Empty(t, log.String())
	require.Equal(t, []netip.Addr{one, two}, refresh())
	require.Equal(t, []netip.Addr{one, two}, refresh())
	require.Equal(t, 1, strings.Count(log.String(), `name=www addrs="[192.0.2.1 192.0.2.2]" err="no such host"`))
	require.Equal(t, []netip.Addr{two}, refresh(two))
	require.Contains(t, log.String(), "name-resolved")
	c.Retain([]string{"other"})
	require.Empty(t, c.Addrs("www"))
}

func TestIsName(t *testing.T) {
	for name, want := range map[string]bool{
		"h1": true, "www.example.org.": true, "_a.1b": true,
		"": false, "a..b": false, "a b": false, "a/b": false, "192.0.2.300": false, "::1": false, strings.Repeat("x", 64): false,
	} {
		require.Equal(t, want, IsName(name), name)
	}
}

// A key of 32 digits is a valid name, so only its lookup fails.
func TestAMisplacedKeyIsNotLogged(t *testing.T) {
	const key = "00112233445566778899aabbccddeeff"
	var log strings.Builder
	c := Cache{Lookup: func(_ context.Context, _, name string) ([]netip.Addr, error) {
		return nil, &net.DNSError{Name: name, Err: "no such host"}
	}}
	c.Refresh(t.Context(), "ip", []string{key}, slog.New(slog.NewTextHandler(&log, nil)))
	require.Contains(t, log.String(), "no such host")
	require.NotContains(t, log.String(), key)
}

func TestABlockedNameKeepsItsLastAddresses(t *testing.T) {
	for name, tt := range map[string]struct {
		answers   []string
		want      string
		isBlocked bool
	}{
		"moved":                {[]string{"192.0.2.1", "192.0.2.2"}, "[192.0.2.2]", false},
		"unspecified":          {[]string{"192.0.2.1", "0.0.0.0"}, "[192.0.2.1]", true},
		"mapped":               {[]string{"192.0.2.1", "::ffff:0.0.0.0"}, "[192.0.2.1]", true},
		"IPv6":                 {[]string{"2001:db8::1", "::"}, "[2001:db8::1]", true},
		"loopback":             {[]string{"192.0.2.1", "127.0.0.1", "127.0.0.1"}, "[192.0.2.1]", true},
		"from the start":       {[]string{"0.0.0.0"}, "[]", true},
		"this host's own name": {[]string{"127.0.1.1", "127.0.1.1"}, "[127.0.1.1]", false},
	} {
		t.Run(name, func(t *testing.T) {
			var log strings.Builder
			var c Cache
			for _, answer := range tt.answers {
				c.Lookup = func(context.Context, string, string) ([]netip.Addr, error) {
					return []netip.Addr{netip.MustParseAddr(answer)}, nil
				}
				c.Refresh(t.Context(), "ip", []string{"www"}, slog.New(slog.NewTextHandler(&log, nil)))
			}
			require.Equal(t, tt.want, fmt.Sprint(c.Addrs("www")))
			require.Equal(t, tt.isBlocked, strings.Contains(log.String(), "name=www"))
		})
	}
}
