package node

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

// oneHeld is a kernel that has held one connection, and counts the packets for its client.
type oneHeld struct {
	BareKernel
	sent int
}

func (*oneHeld) Held([]netip.Addr) [][2]netip.AddrPort {
	return [][2]netip.AddrPort{{netip.MustParseAddrPort("203.0.113.1:1024"), netip.AddrPortFrom(missing, 80)}}
}

func (k *oneHeld) Write(pkts []dpr.Packet) (int, error) { k.sent += len(pkts); return len(pkts), nil }

// A client that ignores the first two ACKs gets two more, after its rate limit has passed.
func TestHeldClientsAreProvokedTwice(t *testing.T) {
	k := new(oneHeld)
	f := newFailover(&Node{host: Host{Kernel: k, Replies: k}})
	f.release(nil)
	var sent []int
	for _, after := range []time.Duration{time.Second / 2, time.Second, 2 * time.Second} {
		f.provokeAgain(f.provokedAt.Add(after))
		sent = append(sent, k.sent)
	}
	require.Equal(t, []int{2, 4, 4}, sent)
}
