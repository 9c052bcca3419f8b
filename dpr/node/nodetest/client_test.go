package nodetest_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/lb/policies"
)

// eachFamily runs a test on three hosts of each address family. They take turns at new clients, and their servers
// respond with their host's ID.
func eachFamily(t *testing.T, service node.Service, test func(*testing.T, *nodetest.Cluster)) {
	for name, addr := range map[string]netip.Addr{"IPv4": {}, "IPv6": netip.IPv6Loopback()} {
		bubble.Run(t, name, func(t *testing.T) {
			service.Policy = new(policies.RoundRobin)
			c := nodetest.New(t, 3, node.Config{Addr: addr, Services: []node.Service{service}})
			for i := range 3 {
				if service.Proto == dpr.UDP {
					go dprtest.ReplyWith(c.ListenPacket(i, service.Port), c.Config(i).ID)
				} else {
					serve(t, c, i, service.Port)
				}
			}
			c.WaitReady()
			test(t, c)
		})
	}
}

type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

func TestPersistence(t *testing.T) {
	for persistence, hostsPerClient := range map[time.Duration]int{0: 3, time.Minute: 1} {
		t.Run(persistence.String(), func(t *testing.T) {
			eachFamily(t, node.Service{Name: "web", Port: 80, Persistence: persistence}, func(t *testing.T, c *nodetest.Cluster) {
				countHosts := func(dial dialFunc) int {
					hosts := make(map[string]bool)
					for range 6 {
						conn, err := dial(t.Context(), "tcp", "host0:80")
						require.NoError(t, err)
						conn.SetDeadline(time.Now().Add(limit))
						fmt.Fprint(conn, "GET / HTTP/1.0\r\n\r\n")
						response, err := io.ReadAll(conn)
						require.NoError(t, err)
						conn.Close()
						hosts[string(response[len(response)-len("host0"):])] = true
					}
					return len(hosts)
				}
				require.Equal(t, 3, countHosts(c.Dial), "different clients are spread")
				for range 3 {
					require.Equal(t, hostsPerClient, countHosts(c.NewClient().Dial))
				}
			})
		})
	}
}

// A NAT gives a client another address. Only the connection ID can then lead its packets to the same server.
func TestQUIC(t *testing.T) {
	for _, isQUIC := range []bool{true, false} {
		t.Run(fmt.Sprint("QUIC ", isQUIC), func(t *testing.T) {
			service := node.Service{Name: "h3", Proto: dpr.UDP, Port: 443, QUIC: isQUIC, Persistence: time.Minute}
			eachFamily(t, service, func(t *testing.T, c *nodetest.Cluster) {
				// sendFromNewClient returns the host that answers the last of the packets.
				sendFromNewClient := func(packets ...string) (host string) {
					client := c.NewClient()
					conn, err := client.Dial(t.Context(), "udp", "host0:443")
					require.NoError(t, err)
					defer conn.Close()
					require.Equal(t, client.Addr(), conn.LocalAddr().(*net.UDPAddr).AddrPort().Addr())
					conn.SetDeadline(time.Now().Add(limit))
					for _, packet := range packets {
						fmt.Fprint(conn, packet)
						reply := make([]byte, 64)
						n, err := conn.Read(reply)
						require.NoError(t, err)
						host = string(reply[:n])
					}
					return host
				}
				hosts := make(map[string]bool)
				for i := range 3 {
					id := fmt.Sprintf("%08d", i)
					longHeader := "\xc0\x00\x00\x00\x01\x08" + id
					shortHeader := "\x40" + id
					before := sendFromNewClient(longHeader, shortHeader)
					after := sendFromNewClient(shortHeader)
					require.Equal(t, isQUIC, before == after, "from %s to %s", before, after)
					hosts[before] = true
				}
				require.Len(t, hosts, 3, "different clients are spread")
			})
		})
	}
}
