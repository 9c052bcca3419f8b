package inspect

import (
	"bytes"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/lab"
)

// asUser calls f in a host, on a thread that has another effective user meanwhile.
func asUser(t *testing.T, h *lab.Host, user int, f func() error) error {
	const unchanged = ^uintptr(0)
	return h.Do(func() error {
		_, _, errno := unix.RawSyscall(unix.SYS_SETRESUID, unchanged, uintptr(user), unchanged) // unix.Setresuid changes all threads
		assert.Zero(t, errno)
		defer unix.RawSyscall(unix.SYS_SETRESUID, unchanged, 0, unchanged)
		return f()
	})
}

func newHost(t *testing.T) *lab.Host {
	h, err := lab.NewForTest(t).AddHost("a", netip.MustParsePrefix("192.0.2.1/24"))
	require.NoError(t, err)
	return h
}

// serveSocket serves the socket of a host with a router, until the test ends.
func serveSocket(t *testing.T, h *lab.Host, log io.Writer) *socket {
	s := newSocket(http.NotFoundHandler(), h.Do, slog.New(slog.NewTextHandler(log, nil)))
	t.Cleanup(s.close)
	s.keep(t.Context(), true)
	return s
}

// isServed reports whether a user gets a response, even without asking CheckOwner.
func isServed(t *testing.T, h *lab.Host, user int) bool {
	var conn net.Conn
	require.NoError(t, asUser(t, h, user, func() (err error) { conn, err = net.Dial("unix", RouterSocket); return err }))
	defer conn.Close()
	io.WriteString(conn, "GET / HTTP/1.0\r\n\r\n")
	response, _ := io.ReadAll(conn)
	return len(response) > 0
}

func TestSocketRefusesStrangers(t *testing.T) {
	h := newHost(t)
	serveSocket(t, h, io.Discard)
	require.False(t, isServed(t, h, 1234))
	require.True(t, isServed(t, h, 0))
	require.True(t, mayInspect(1234, 1234))
	require.False(t, mayInspect(nobody, nobody), "that may be any user of another user namespace")
}

// A user who takes the name is not believed, and only keeps the router from its socket for as long.
func TestSocketIsTaken(t *testing.T) {
	h := newHost(t)
	var taken net.Listener
	require.NoError(t, asUser(t, h, 1234, func() (err error) { taken, err = net.Listen("unix", RouterSocket); return err }))
	defer taken.Close()
	checkAs := func(user int) error {
		return asUser(t, h, user, func() error {
			conn, err := net.Dial("unix", RouterSocket)
			if err != nil {
				return err
			}
			defer conn.Close()
			return CheckOwner(conn)
		})
	}
	require.NoError(t, checkAs(1234))
	require.ErrorContains(t, checkAs(4321), "belongs to user 1234, and is closed")
	require.ErrorContains(t, checkAs(0), "user 1234, who has no router here")
	for owner, isBelieved := range map[uint32]bool{0: false, 1234: true} {
		tun := &netlink.Tuntap{Name: datapath.TUNName, Mode: netlink.TUNTAP_MODE_TUN, Owner: owner}
		require.NoError(t, h.Do(func() error { return netlink.LinkAdd(tun) }))
		require.Equal(t, isBelieved, checkAs(0) == nil, "the router is of user %d", owner)
		require.NoError(t, h.Do(func() error { return netlink.LinkDel(tun) }))
	}

	var log bytes.Buffer
	s := serveSocket(t, h, &log)
	require.Empty(t, log.String(), "the last router may still have the name")
	for range 2 * warnAfterFailures {
		s.keep(t.Context(), true)
	}
	require.Equal(t, 1, strings.Count(log.String(), "cannot reach this router"))
	taken.Close()
	s.keep(t.Context(), true)
	require.True(t, isServed(t, h, 0))
}
