package conntrack

import (
	"errors"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

// A connection to a container's published port is open until its client closes it. A
// connection to the host itself is also tracked, but does not lead elsewhere.
func TestTranslated(t *testing.T) {
	lab.Require(t)
	l, err := lab.New(lab.Config{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	add := func(name string, last byte) *lab.Host {
		h, err := l.AddHost(name, netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 1, 0, last}), 24),
			netip.PrefixFrom(netip.AddrFrom16([16]byte{0: 0xfd, 15: last}), 64))
		require.NoError(t, err)
		return h
	}
	client, host := add("client", 1), add("host", 2)
	container, err := l.AddContainer(host, "container", lab.PublishedPort{Network: "tcp", Port: 80, To: 80})
	require.NoError(t, err)
	for h, port := range map[*lab.Host]string{container: ":80", host: ":81"} {
		ln, err := h.Listen("tcp", port)
		require.NoError(t, err)
		defer ln.Close()
	}
	var s *Socket
	require.NoError(t, host.Do(func() (err error) {
		s, err = Open()
		return err
	}))
	defer s.Close()
	require.NoError(t, host.Do(func() error { return lab.ExhaustDescriptors(Open) }))
	require.NoError(t, client.Do(func() error {
		untracked, err := Open()
		require.NoError(t, err)
		require.False(t, untracked.Any(), "this host has no firewall")
		return untracked.Close()
	}))
	for in := range lab.Injections(t) {
		require.ErrorIs(t, in.Do(func() error {
			s, err := Open()
			if err != nil {
				return err
			}
			return s.Close()
		}), in.Err(), in.Site)
	}
	for _, addr := range []netip.Addr{host.Addr4(), host.Addr6()} {
		for port, want := range map[uint16]bool{80: true, 81: false} {
			to := netip.AddrPortFrom(addr, port)
			c, err := client.DialContext(t.Context(), "tcp", to.String())
			require.NoError(t, err)
			from := netip.MustParseAddrPort(c.LocalAddr().String())
			translated := func(want bool) func() bool {
				return func() bool {
					got, err := s.Translated(from, to)
					require.NoError(t, err)
					return got == want
				}
			}
			require.True(t, translated(want)(), "%v", to)
			var listed []netip.AddrPort
			require.NoError(t, s.Connections(func(client, dialled netip.AddrPort, closing bool) {
				require.False(t, closing)
				listed = append(listed, client, dialled)
			}))
			require.Equal(t, map[bool][]netip.AddrPort{true: {from, to}}[want], listed)
			require.True(t, s.Any())
			require.NoError(t, c.(interface{ SetLinger(int) error }).SetLinger(0))
			require.NoError(t, c.Close())
			require.Eventually(t, translated(false), time.Minute, time.Millisecond)
		}
		unknown, err := s.Translated(netip.AddrPortFrom(client.Addr4(), 9), netip.AddrPortFrom(host.Addr4(), 80))
		require.NoError(t, err)
		require.False(t, unknown)
	}
	require.NoError(t, s.Close())
	require.True(t, s.Any(), "if it is unknown")
	require.Error(t, s.Connections(nil))
	_, err = s.Translated(netip.AddrPort{}, netip.AddrPort{})
	require.Error(t, err)
}

func TestWhichEntriesAreOpen(t *testing.T) {
	status := nl.NewRtAttr(nl.CTA_STATUS, []byte{0, 0, 0, statusDNAT}).Serialize()
	otherBits := nl.NewRtAttr(nl.CTA_STATUS, []byte{0xff, 0xff, 0xff, 0xff &^ statusDNAT}).Serialize()
	require.Zero(t, translated(status), "not TCP")
	for state, want := range map[byte]byte{established - 1: 0, established: established, lastACK: lastACK, lastACK + 1: 0} {
		info := nl.NewRtAttr(nl.CTA_PROTOINFO, nil)
		info.AddRtAttr(nl.CTA_PROTOINFO_TCP, nil).AddRtAttr(nl.CTA_PROTOINFO_TCP_STATE, []byte{state})
		require.Equal(t, want, translated(append(info.Serialize(), status...)))
		require.Zero(t, translated(info.Serialize()))
		require.Zero(t, translated(append(info.Serialize(), otherBits...)))
	}
}

func TestAnswersWithoutAConnection(t *testing.T) {
	head := make([]byte, nl.SizeofNfgenmsg)
	for name, tt := range map[string]struct {
		msgs      [][]byte
		err, want error
	}{
		"unknown":       {nil, unix.ENOENT, nil},
		"failed":        {[][]byte{head}, unix.EPERM, unix.EPERM},
		"nothing":       {nil, nil, errShort},
		"cut":           {[][]byte{head[1:]}, nil, errShort},
		"no attributes": {[][]byte{head}, nil, nil},
	} {
		open, err := parseAnswer(tt.msgs, tt.err)
		require.Equal(t, tt.want, errors.Unwrap(err), name)
		require.False(t, open, name)
	}
}

func FuzzAttributes(f *testing.F) {
	at := netip.MustParseAddrPort("192.0.2.1:80")
	f.Add(tuple(at, at).Serialize())
	f.Add(nl.NewRtAttr(nl.CTA_STATUS, []byte{1}).Serialize()[:5]) // without its padding
	f.Fuzz(func(t *testing.T, attrs []byte) {
		require.LessOrEqual(t, translated(attrs), uint8(lastACK))
		ends(find(slices.Clone(attrs), nl.CTA_TUPLE_ORIG))
	})
}
