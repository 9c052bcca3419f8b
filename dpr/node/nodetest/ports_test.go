package nodetest_test

import (
	"io"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/internal/lab/bubble"
)

// A port may go to another service while the host's own clients use it. Their server must go on seeing the same ends.
func TestOwnClientsOutlastTheMoveOfTheirPort(t *testing.T) {
	for network, proto := range map[string]dpr.Proto{"tcp": dpr.TCP, "udp": dpr.UDP} {
		bubble.Run(t, network, func(t *testing.T) {
			web := node.Service{Name: "web", Proto: proto, Port: 80, MorePorts: []node.PortRange{{First: 81}}}
			c := nodetest.New(t, 1, node.Config{Services: []node.Service{web}})
			listener, socket := c.Listen(0, 81), c.ListenPacket(0, 81)
			client, err := c.Dial(t.Context(), network, "host0:81")
			require.NoError(t, err)

			deadline := time.Now().Add(limit)
			require.NoError(t, socket.SetDeadline(deadline))
			receive := func() error {
				_, from, err := socket.ReadFrom(make([]byte, 1))
				require.NoError(t, err)
				require.Equal(t, client.LocalAddr().String(), from.String())
				return nil
			}
			if proto == dpr.TCP {
				server, err := listener.Accept()
				require.NoError(t, err)
				require.NoError(t, server.SetDeadline(deadline))
				receive = func() error {
					_, err := io.ReadFull(server, make([]byte, 1))
					return err
				}
			}
			talk := func(when string) {
				for range 5 {
					_, err := client.Write([]byte{1})
					require.NoError(t, err, when)
					require.NoError(t, receive(), when)
					time.Sleep(time.Second)
				}
			}

			talk("before the move")
			cfg := c.Config(0)
			cfg.Services = []node.Service{{Name: "web", Proto: proto, Port: 80}, {Name: "admin", Proto: proto, Port: 81}}
			require.NoError(t, c.Node(0).Reconfigure(cfg))
			talk("after the move")
		})
	}
}
