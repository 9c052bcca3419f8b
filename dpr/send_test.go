package dpr_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
)

// newNarrow returns a bench whose path to h2 carries 48 bytes after an IPv4 header.
func newNarrow(t *testing.T) *bench {
	b := newBench(t, small)
	require.NoError(t, b.SetPeers([]dpr.Peer{{Name: "h2", MTU: 68}}))
	return b
}

func TestNumberOfFragments(t *testing.T) {
	for _, tt := range []struct{ pieces, extra, lost int }{{2, 1, 0}, {65, 64, 0}, {66, 64, 1}} {
		b := newNarrow(t)
		b.send(datagram(client, tt.pieces*48-8, dprtest.Options{}))
		require.Len(t, b.extra(), tt.extra)
		require.EqualValues(t, tt.lost, b.Stats().Drops[dpr.FragmentLost])
	}
}

func TestRubbishAfterIPOptionsIsNotCopiedToFragments(t *testing.T) {
	b := newNarrow(t)
	b.send(datagram(client, 48, dprtest.Options{IPOptions: []byte{0, 0x82, 255, 0}}))
	require.EqualValues(t, 0x45, b.extra()[0].Bytes()[0])
}

func TestHeadersThatFillThePathAreTooBig(t *testing.T) {
	data := dprtest.TCP(client, vip, dprtest.Options{Flags: syn, TCPOptions: make([]byte, 28), Payload: []byte{1}})
	require.Equal(t, dpr.Reply, newNarrow(t).from(data).Verdict)
}

func TestTimeExceededNeedsRoomOnlyForItsHeaders(t *testing.T) {
	b := newBench(t, small)
	data := datagram(client6, 1, dprtest.Options{TTL: 1})
	pkts := []dpr.Packet{{Buf: append(make([]byte, 48), data...), Off: 48, Len: len(data)}}
	b.Process(pkts, b.now)
	require.Equal(t, dpr.Reply, pkts[0].Verdict)
	require.EqualValues(t, 3, pkts[0].Bytes()[40], "the type in ICMPv6")
}

func TestLaterFragmentExpiresSilently(t *testing.T) {
	b := newBench(t, small)
	first, second := halves(client, dns, 1)
	second[8] = 1 // TTL
	b.send(first)
	require.Equal(t, dpr.Drop, b.from(second).Verdict)
}
