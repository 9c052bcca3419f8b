package capture_test

import (
	"errors"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/raw"
)

// ownSockets send IP packets with their headers.
type ownSockets struct{ v4, v6 int }

func (s ownSockets) Write(p []byte) (int, error) {
	if p[0]>>4 == 4 {
		_ = unix.Sendto(s.v4, p, 0, &unix.SockaddrInet4{Addr: [4]byte(p[16:20])})
	} else {
		_ = unix.Sendto(s.v6, p, 0, &unix.SockaddrInet6{Addr: [16]byte(p[24:40])})
	}
	return len(p), nil
}

func (s ownSockets) Read([]byte) (int, error) { return 0, errors.ErrUnsupported }
func (s ownSockets) Close() error             { return errors.Join(unix.Close(s.v4), unix.Close(s.v6)) }

// The sockets get a mark only if the guide says so.
func TestTheGuidesOwnSender(t *testing.T) {
	t.Parallel()
	guide, err := os.ReadFile("../../docs/ENGINE.md")
	require.NoError(t, err)
	offer := regexp.MustCompile("(?s)replace `raw.Open` with.*?\n#").FindString(string(guide))
	var mark uint32
	if strings.Contains(offer, "`raw.Mark`") {
		mark = raw.Mark
	}
	open := func(family int) (int, error) {
		fd, err := unix.Socket(family, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_RAW)
		if err != nil {
			return 0, err
		}
		return fd, unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_MARK, int(mark))
	}
	w := newWorldWith(t, dpr.Tunnel, func() (sender, error) {
		v4, err4 := open(unix.AF_INET)
		v6, err6 := open(unix.AF_INET6)
		return dpr.FromReadWriter(ownSockets{v4, v6}), errors.Join(err4, err6)
	})
	for _, addr := range append(w.a.Addrs(), w.b.Addrs()...) {
		w.requireHost(t, "b", "tcp", addr, webPort, 1<<20)
		w.requireHost(t, "b", "udp", addr, dnsPort, 100)
		w.requireHost(t, "b", "udp", addr, dnsPort, 4000)
	}
}
