package connlimit

import (
	"net"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

// fakeListener is a listener for connections that come from given addresses.
type fakeListener chan net.Conn

func (c fakeListener) Accept() (net.Conn, error) { return <-c, nil }
func (c fakeListener) Close() error              { return nil }
func (c fakeListener) Addr() net.Addr            { return &net.TCPAddr{} }

type fakeConn struct {
	net.Conn
	from   string
	closed bool
}

func (c *fakeConn) Close() error { c.closed = true; return nil }
func (c *fakeConn) RemoteAddr() net.Addr {
	return net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.MustParseAddr(c.from), 1))
}

func TestBusiestAddressLosesItsOldest(t *testing.T) {
	for name, tt := range map[string]struct {
		from []string
		ends []int // which of them are closed, if there are 4 places
	}{
		"room for all":          {[]string{"192.0.2.1", "192.0.2.1", "192.0.2.1", "192.0.2.1"}, nil},
		"one client":            {[]string{"192.0.2.1", "192.0.2.1", "192.0.2.1", "192.0.2.1", "192.0.2.1", "192.0.2.1"}, []int{0, 1}},
		"another one":           {[]string{"192.0.2.2", "192.0.2.1", "192.0.2.1", "192.0.2.1", "192.0.2.3", "192.0.2.4"}, []int{1, 2}},
		"each with another":     {[]string{"192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4", "192.0.2.5"}, []int{0}},
		"one network of IPv6":   {[]string{"2001:db8::1", "2001:db8:0:1::1", "2001:db8:0:1:8000::", "2001:db8:0:2::1", "2001:db8:0:3::1"}, []int{1}},
		"IPv4 as IPv6 has it":   {[]string{"192.0.2.2", "::ffff:192.0.2.1", "192.0.2.1", "192.0.2.3", "192.0.2.4"}, []int{1}},
		"different IPv4 mapped": {[]string{"::ffff:192.0.2.1", "::ffff:192.0.2.2", "192.0.2.3", "192.0.2.3", "192.0.2.4"}, []int{2}},
	} {
		t.Run(name, func(t *testing.T) {
			in := make(fakeListener, len(tt.from))
			l := Listener(in, 4).(*listener)
			var came []*fakeConn
			var taken []net.Conn
			for _, from := range tt.from {
				came = append(came, &fakeConn{from: from})
				in <- came[len(came)-1]
				c, err := l.Accept()
				require.NoError(t, err)
				taken = append(taken, c)
			}
			var ended []int
			for i, c := range came {
				if c.closed {
					ended = append(ended, i)
				}
			}
			require.Equal(t, tt.ends, ended)
			for _, c := range taken {
				require.NoError(t, c.Close())
				require.NoError(t, c.Close())
			}
			require.Empty(t, l.open)
			require.Empty(t, l.perClient)
		})
	}
}

func TestClosedListener(t *testing.T) {
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	l := Listener(inner, 1)
	require.NoError(t, l.Close())
	_, err = l.Accept()
	require.ErrorIs(t, err, net.ErrClosed)
}
