package tun

import (
	"bytes"
	"encoding/binary"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/linux/segment"
	"github.com/carom-dpr/carom/internal/linux/vnet"
)

// Some cards merge TCP segments and tell their size, but leave no partial checksum. Only a driver can make such a
// packet, so a socket stands in for the TUN.
func TestPacketsThatACardHasMerged(t *testing.T) {
	const (
		size     = 1000
		verified = unix.VIRTIO_NET_HDR_F_DATA_VALID
		tcp4     = unix.VIRTIO_NET_HDR_GSO_TCPV4
		tcp6     = unix.VIRTIO_NET_HDR_GSO_TCPV6
	)
	v4 := netip.MustParseAddrPort("192.0.2.1:80")
	v6 := netip.MustParseAddrPort("[2001:db8::1]:80")
	payload := bytes.Repeat([]byte("data"), size/2)
	for name, tt := range map[string]struct {
		addr        netip.AddrPort
		build       func(src, dst netip.AddrPort, o dprtest.Options) []byte
		flags, kind uint8
		size        uint16
		want        dpr.GSOType // GSONone if the packet is dropped
	}{
		"IPv4":                     {v4, dprtest.TCP, verified, tcp4, size, dpr.GSOTCP4},
		"IPv6":                     {v6, dprtest.TCP, verified, tcp6, size, dpr.GSOTCP6},
		"IPv6 that is called IPv4": {v6, dprtest.TCP, verified, tcp4, size, dpr.GSOTCP6},
		"not verified":             {v4, dprtest.TCP, 0, tcp4, size, dpr.GSONone},
		"no size":                  {v4, dprtest.TCP, verified, tcp4, 0, dpr.GSONone},
		"UDP that is called TCP":   {v4, dprtest.UDP, verified, tcp4, size, dpr.GSONone},
	} {
		t.Run(name, func(t *testing.T) {
			h := make([]byte, vnet.Len)
			h[0] = tt.flags
			h[1] = tt.kind
			binary.NativeEndian.PutUint16(h[4:], tt.size)
			merged := tt.build(tt.addr, tt.addr, dprtest.Options{Flags: dprtest.ACK, Payload: payload})
			merged[len(merged)-len(payload)-4]++ // TCP's checksum may be anything
			next := dprtest.UDP(v4, v4, dprtest.Options{})

			p := readFirst(t, append(h, merged...), append(make([]byte, vnet.Len), next...))
			require.Equal(t, tt.want, p.GSO.Type)
			if tt.want == dpr.GSONone {
				require.Equal(t, next, p.Bytes())
				return
			}
			var splitter segment.Splitter
			require.True(t, splitter.Start(p))
			segments := dpr.NewPackets(3, 2*size)
			n, _ := splitter.Next(segments)
			require.Equal(t, 2, n)
			for i := range n {
				o := dprtest.Options{Flags: dprtest.ACK, Seq: uint32(i * size), ID: uint16(i), Payload: payload[i*size:][:size]}
				require.Equal(t, dprtest.TCP(tt.addr, tt.addr, o), segments[i].Bytes())
			}
		})
	}
}

// readFirst returns the first packet that an Interface reads if the kernel gives it these messages.
func readFirst(t *testing.T, messages ...[]byte) *dpr.Packet {
	i, far := fake(t)
	for _, message := range messages {
		_, err := unix.Write(far, message)
		require.NoError(t, err)
	}
	pkts := dpr.NewPackets(1, dpr.MaxPacket)
	_, err := i.Read(pkts)
	require.NoError(t, err)
	return &pkts[0]
}
