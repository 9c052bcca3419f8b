package steer

import (
	"net"
	"net/netip"
	"testing"

	"github.com/google/nftables"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// passes reports whether a packet gets to the other host's stack.
func (r *testbed) passes(t *testing.T, from *lab.Host, packet []byte) bool {
	t.Helper()
	f, _ := r.send(t, from, packet)
	return f == stack || f == both
}

func TestResetsWaitWhileTablesAreMissing(t *testing.T) {
	t.Parallel()
	r := newTestbed(t, Config{})
	expect := func(wantResets bool) {
		t.Helper()
		for _, a := range []addrs{v4, v6} {
			client := at(a.client, 30000)
			for port, want := range map[uint16]bool{79: true, 80: wantResets, 82: wantResets, 83: true} {
				server := at(a.own, port)
				require.Equal(t, want, r.passes(t, r.server, r.tcp(server, client, dprtest.RST)), "from %v", server)
				require.Equal(t, want, r.passes(t, r.client, r.tcp(client, server, dprtest.RST)), "to %v", server)
				require.True(t, r.passes(t, r.server, r.tcp(server, client, dprtest.ACK)), "a host without a router must serve")
			}
			require.True(t, r.passes(t, r.server, r.tcp(at(a.unknown, 80), client, dprtest.RST)), "from no service's address")
		}
	}
	expect(true)
	func() {
		r.mu.Lock() // The repair waits.
		defer r.mu.Unlock()
		require.NoError(t, r.server.Do(func() error {
			c := new(nftables.Conn)
			c.FlushRuleset()
			return c.Flush()
		}))
		expect(false)
	}()
	require.Eventually(t, func() bool { return r.logged("was recreated") > 0 }, timeout, tick)
	expect(true)
}

func TestResetsArriveWithoutARouter(t *testing.T) {
	t.Parallel()
	r := newTestbed(t, Config{})
	require.NoError(t, r.Close()) // as if it was killed
	require.NoError(t, r.server.SetSysctl("net.ipv4.conf.all.rp_filter", "1"))
	eachFamily(t, func(t *testing.T, a addrs) {
		const port = 81
		var listener net.Listener
		require.NoError(t, r.server.Do(func() (err error) {
			listener, err = net.Listen("tcp", at(a.own, port).String())
			return err
		}))
		defer listener.Close()
		dialer := net.Dialer{Timeout: timeout, LocalAddr: net.TCPAddrFromAddrPort(at(a.client, 30000))}
		for range 2 {
			require.NoError(t, r.client.Do(func() error {
				c, err := dialer.Dial("tcp", listener.Addr().String())
				if err != nil {
					return err
				}
				defer c.Close()
				socket, err := c.(*net.TCPConn).SyscallConn()
				if err != nil {
					return err
				}
				return socket.Control(func(fd uintptr) { // The socket vanishes without a word.
					require.NoError(t, unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_REPAIR, 1))
				})
			}))
		}
	})
}

func TestFirewallJudgesResetsWithoutARouter(t *testing.T) {
	t.Parallel()
	r := newTestbed(t, Config{})
	require.NoError(t, r.Close())
	arrives := func(from, to netip.Addr) bool {
		reset := r.tcp(at(from, 30000), at(to, 80), dprtest.RST)
		// The reset takes a detour, so it may come after the first sentinels.
		wasQuick := r.passes(t, r.client, reset)
		return wasQuick || r.passes(t, r.client, reset)
	}
	for _, a := range []addrs{v4, v6} {
		require.True(t, arrives(a.client, a.own))
		require.False(t, arrives(a.side.Next(), a.own), "its source is on the other interface's network")
	}
	r.changeTables(t, func(t *table) {
		t.create()
		t.addHook("input", unix.NF_INET_LOCAL_IN, 0)
		t.addRule("input", arrivesBy("eth0"), isTCP, drop)
	}, "firewall")
	for _, a := range []addrs{v4, v6} {
		require.False(t, arrives(a.client, a.own))
	}
}

// A segment that has left untranslated is reset a round trip later, when the tables are back.
func TestResetOfAnInnerTupleIsDropped(t *testing.T) {
	t.Parallel()
	r := newTestbed(t, Config{})
	eachFamily(t, func(t *testing.T, a addrs) {
		client, server := at(a.client, 30000), at(a.own, 80)
		require.True(t, r.passes(t, r.client, r.tcp(client, server, dprtest.RST)))
		require.True(t, r.Add(Tuple{Proto: dpr.TCP, Src: server, Dst: client}, 0))
		require.False(t, r.passes(t, r.client, r.tcp(client, server, dprtest.RST)))
	})
}
