package mmsg

import (
	"net"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// listen returns a socket on all addresses, its address on loopback, and a channel that gets a value before each pause.
func listen(t *testing.T, network string, pause time.Duration) (*Conn, netip.AddrPort, chan struct{}) {
	socket, err := net.ListenUDP(network, nil)
	require.NoError(t, err)
	self, pausing := netip.AddrPortFrom(netip.MustParseAddr("127.0.0.1"), socket.LocalAddr().(*net.UDPAddr).AddrPort().Port()), make(chan struct{}, 100)
	c, err := NewConn(socket, func() time.Duration { pausing <- struct{}{}; return pause })
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c, self, pausing
}

func TestConnIsLikeAUDPConn(t *testing.T) {
	for network, pause := range map[string]time.Duration{"udp4": 0, "udp": time.Millisecond} {
		c, self, pausing := listen(t, network, pause)
		b := make([]byte, 5)
		for sent, want := range map[string]string{"": "", "fits": "fits", "too long": "too l"} {
			for len(pausing) > 0 {
				<-pausing
			}
			wrote := make(chan error)
			go func() {
				<-pausing // the read has found nothing
				_, err := c.WriteToUDPAddrPort([]byte(sent), self)
				wrote <- err
			}()
			n, from, err := c.ReadFromUDPAddrPort(b)
			require.NoError(t, err)
			require.NoError(t, <-wrote)
			require.Equal(t, want, string(b[:n]))
			require.Equal(t, self, netip.AddrPortFrom(from.Addr().Unmap(), from.Port()))
		}
	}
}

func TestCloseEndsAWaitOrAPause(t *testing.T) {
	for _, pause := range []time.Duration{0, time.Hour} {
		c, self, pausing := listen(t, "udp4", pause)
		go func() {
			<-pausing
			if pause > 0 {
				_, _ = c.WriteToUDPAddrPort(nil, self) // it does not end the pause
			}
			_ = c.Close()
		}()
		_, _, err := c.ReadFromUDPAddrPort(make([]byte, 1))
		require.ErrorIs(t, err, net.ErrClosed)
	}
}

func TestWriteToAnAddressWithAZone(t *testing.T) {
	skip.WithoutIPv6(t)
	c, self, _ := listen(t, "udp", 0)
	_, err := c.WriteToUDPAddrPort([]byte("zone"), netip.AddrPortFrom(netip.MustParseAddr("::1%lo"), self.Port()))
	require.NoError(t, err)
	n, _, err := c.ReadFromUDPAddrPort(make([]byte, 5))
	require.NoError(t, err)
	require.Equal(t, len("zone"), n)
}

func TestCatchUpEndsAPauseAndAFloodEndsAll(t *testing.T) {
	c, self, pausing := listen(t, "udp4", time.Hour)
	send := func() {
		_, err := c.WriteToUDPAddrPort(make([]byte, 1000), self)
		require.NoError(t, err)
	}
	var handled atomic.Int32
	go func() {
		for {
			if _, _, err := c.ReadFromUDPAddrPort(make([]byte, 1)); err != nil {
				return
			}
			handled.Add(1)
		}
	}()
	catchUp := func() int32 {
		require.Zero(t, handled.Load(), "the reader pauses")
		for handled.Load() == 0 { // The pause may not quite have begun.
			c.CatchUp(time.Hour)
		}
		return handled.Swap(0)
	}
	<-pausing
	for range 3 {
		send()
	}
	require.EqualValues(t, 3, catchUp())

	for !c.isHalfFull() {
		send()
	}
	catchUp()
	send()
	require.Eventually(t, func() bool { return handled.Load() == 1 }, time.Minute, time.Millisecond)
}

func TestControlMessageSetsTheSource(t *testing.T) {
	source := netip.MustParseAddr("127.0.0.9")
	for _, network := range []string{"udp4", "udp"} {
		c, self, _ := listen(t, network, 0)
		c.Control = func(netip.Addr) []byte { return unix.PktInfo4(&unix.Inet4Pktinfo{Spec_dst: source.As4()}) }
		_, err := c.WriteToUDPAddrPort(nil, self)
		require.NoError(t, err)
		_, from, err := c.ReadFromUDPAddrPort(make([]byte, 1))
		require.NoError(t, err)
		require.Equal(t, source, from.Addr().Unmap())
	}
}
