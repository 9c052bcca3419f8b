package hostnet

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/internal/checksum"
)

// anyAddr draws an address of either family.
func anyAddr(t *rapid.T, label string) netip.Addr {
	size := rapid.SampledFrom([]int{4, 16}).Draw(t, label+" family")
	a, _ := netip.AddrFromSlice(rapid.SliceOfN(rapid.Byte(), size, size).Draw(t, label))
	return a
}

func sum(a netip.Addr) uint16 { return checksum.Fold(checksum.Sum(a.AsSlice(), 0)) }

func nobody(netip.Addr) bool { return false }

// Each address of a peer has its own shadow, with the same checksum.
func TestShadows(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		whose := map[netip.Addr]netip.Addr{}
		taken := func(s netip.Addr) bool { _, there := whose[s]; return there }
		for range rapid.IntRange(1, 50).Draw(t, "peers") {
			a := anyAddr(t, "address").Unmap()
			s := shadowOf(a, taken)
			require.False(t, taken(s))
			whose[s] = a
			require.True(t, isShadow(s), "%v of %v", s, a)
			require.Equal(t, sum(a)%0xffff, sum(s)%0xffff, "%v of %v", s, a)
			require.Equal(t, shadowOf(a, nobody), shadowOf(a, nobody))
			if a.Is6() {
				require.Equal(t, a.AsSlice()[8:], s.AsSlice()[8:])
			} else {
				require.NotEqual(t, []byte{255, 255}, s.AsSlice()[:2], "the broadcast address is there")
			}
		}
	})
}

// All hosts of a network have shadows, however similar their addresses are.
func TestShadowsOfNeighbours(t *testing.T) {
	for _, first := range []string{"10.1.0.0", "fd01::"} {
		whose := map[netip.Addr]netip.Addr{}
		a := netip.MustParseAddr(first)
		for range maxPeers - 1 {
			s := shadowOf(a, func(s netip.Addr) bool { _, there := whose[s]; return there })
			require.True(t, s.IsValid())
			whose[s] = a
			a = a.Next()
		}
	}
}

// No checksum that covers an address changes when the shadow replaces it.
func TestShadowsKeepChecksums(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, client := anyAddr(t, "address").Unmap(), anyAddr(t, "client").Unmap()
		if a.Is4() != client.Is4() {
			return
		}
		from, to := netip.AddrPortFrom(a, 80), netip.AddrPortFrom(client, 40000)
		data := dprtest.Options{Payload: rapid.SliceOfN(rapid.Byte(), 0, 40).Draw(t, "payload")}
		s := shadowOf(a, nobody)
		for _, b := range [][]byte{dprtest.TCP(from, to, data), dprtest.UDP(from, to, data), dprtest.ICMP(a, client, 1, 0, 1, data)} {
			at := 12
			if a.Is6() {
				at = 8
			}
			b = slices.Clone(b)
			copy(b[at:], s.AsSlice())
			require.NoError(t, dprtest.Check(b))
		}
	})
}

// Sockets outlive a router, so all versions must choose the same shadows.
func TestShadowsAreStable(t *testing.T) {
	for addr, want := range map[string]string{
		"10.1.0.3":     "250.1.16.2 250.2.16.1",
		"192.0.2.1":    "240.12.209.244 240.13.209.243",
		"fd01::f000:3": "fdca:7203:0:8d33::f000:3 fdca:7203:1:8d32::f000:3",
		"fd01:0:5::3":  "fdca:7203:5:8d33::3 fdca:7203:6:8d32::3",
	} {
		a := netip.MustParseAddr(addr)
		require.False(t, isShadow(a))
		first := shadowOf(a, nobody)
		require.Equal(t, want, fmt.Sprint(first, shadowOf(a, func(s netip.Addr) bool { return s == first })))
	}
}
