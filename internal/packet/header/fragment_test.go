package header

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// DF reports whether the packet must not be fragmented.
func (h IPv4) DF() bool { return h[6]&(ipv4DF>>8) != 0 }

// The fragments of a packet of 40 bytes with options, one of which belongs in every
// fragment.
func TestAppendFragment(t *testing.T) {
	const options = 12
	packet := IPv4(make([]byte, IPv4Len+options+40))
	PutIPv4(packet, &IPv4Fields{TotalLen: len(packet), ID: 7, More: true, FragOffset: 800, TTL: 64, Protocol: ProtoUDP})
	packet[0] = 4<<4 | (IPv4Len+options)/4
	copy(packet[IPv4Len:], []byte{7, 3, 4, 1, 0x82, 7, 1, 2, 3, 4, 5, 0}) // record route, NOP, security, end
	for i := range packet.Payload() {
		packet.Payload()[i] = byte(i)
	}
	room := FragmentRoom(packet, IPv4Len+options+23)
	require.Equal(t, 16, room)
	var got []byte
	for at := 0; at < len(packet.Payload()); at += room {
		before := []byte("before")
		piece := IPv4(AppendFragment(before, packet, at, room)[len(before):])
		require.True(t, piece.ChecksumOK())
		require.Equal(t, len(piece), piece.TotalLen())
		require.Equal(t, 800+at, piece.FragOffset())
		require.True(t, piece.More(), "the packet is not the last fragment itself")
		require.False(t, piece.DF())
		want := []byte{0x82, 7, 1, 2, 3, 4, 5, 0}
		if at == 0 {
			want = packet[IPv4Len : IPv4Len+options]
		}
		require.Equal(t, []byte(want), []byte(piece[IPv4Len:piece.HeaderLen()]))
		got = append(got, piece.Payload()...)
	}
	require.Equal(t, []byte(packet.Payload()), got)
	packet.SetFragment(false, false, 0)
	require.False(t, IPv4(AppendFragment(nil, packet, 32, room)).More())
	require.True(t, IPv4(AppendFragment(nil, packet, 16, room)).More())
}

// Parse does not look beyond the end of the list of options, so anything may be there.
func TestFragmentsIgnoreBytesAfterTheLastOption(t *testing.T) {
	for name, options := range map[string][]byte{
		"too long": {0, 0x82, 255, 0}, "length 0": {0, 7, 0, 0}, "no length": {0, 0, 0, 7},
	} {
		packet := IPv4(make([]byte, IPv4Len+4+16))
		PutIPv4(packet, &IPv4Fields{TotalLen: len(packet), TTL: 64, Protocol: ProtoIPIP})
		packet[0]++
		copy(packet[IPv4Len:], options)
		require.Equal(t, OK, new(Packet).Parse(packet), name)
		require.Equal(t, IPv4Len, IPv4(AppendFragment(nil, packet, 8, 8)).HeaderLen(), name)
	}
}

func TestLaterFragmentsKeepRouterAlert(t *testing.T) {
	packet := IPv4{0x46, 3: 40, IPv4Len: 0x94, 4, 39: 0}
	require.Equal(t, IPv4Len+4, IPv4(AppendFragment(nil, packet, 8, 8)).HeaderLen())
}
