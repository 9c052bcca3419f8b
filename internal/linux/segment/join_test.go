package segment_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/linux/segment"
)

func withSpareRoom(b []byte) dpr.Packet {
	p := dpr.NewPackets(1, 2*dpr.MaxPacket)[0]
	p.Len = copy(p.Buf[p.Off:], b)
	return p
}

func TestJoinUndoesSplit(t *testing.T) {
	for _, s := range []spec{tcp4(3501), tcp6(3501)} {
		s.Flags |= dprtest.PSH
		segments := s.segments(1000)
		p := withSpareRoom(segments[0])
		for _, next := range segments[1:] {
			require.True(t, segment.Join(&p, next))
		}
		want := s.gsoPacket(1000)
		require.Equal(t, want.Bytes(), p.Bytes())
		require.Equal(t, want.GSO, p.GSO)
	}
}

func TestJoinStopsAtTheLongestPacket(t *testing.T) {
	s := tcp6(1000)
	p := withSpareRoom(s.bytes(false))
	for s.Seq += 1000; segment.Join(&p, s.bytes(false)); s.Seq += 1000 {
	}
	require.Equal(t, s.hdrLen()+65000, p.Len)
}

// Segments that differ in anything that a GSO packet has only once stay apart, as do damaged ones.
func TestJoinRefuses(t *testing.T) {
	for name, change := range map[string]func(*spec){
		"nothing": func(*spec) {}, "TOS": func(s *spec) { s.TOS++ }, "TTL": func(s *spec) { s.TTL++ },
		"ID or label": func(s *spec) { s.ID++; s.flow++ }, "gap": func(s *spec) { s.Seq++ },
		"source port": func(s *spec) { s.srcPort++ }, "destination port": func(s *spec) { s.dstPort++ },
		"acknowledgement": func(s *spec) { s.Ack++ }, "window": func(s *spec) { s.Window++ }, "FIN": func(s *spec) { s.Flags |= dprtest.FIN },
		"CWR": func(s *spec) { s.Flags |= dprtest.CWR }, "no options": func(s *spec) { s.TCPOptions = nil },
		"timestamp": func(s *spec) { s.TCPOptions = append(slices.Clone(timestamps[:11]), 9) },
		"longer":    func(s *spec) { s.Payload = pattern(101) }, "empty": func(s *spec) { s.Payload = nil },
		"family": func(s *spec) { s.is6 = !s.is6 }, "UDP": func(s *spec) { s.udp = true },
	} {
		for _, first := range []spec{tcp4(100), tcp6(100)} {
			next := first
			next.Seq, next.ID = next.Seq+100, next.ID+1
			change(&next)
			p := withSpareRoom(first.bytes(false))
			require.Equal(t, name == "nothing", segment.Join(&p, next.bytes(false)), name)
		}
	}
	segments := tcp4(200).segments(100)
	for which := range segments {
		for at := range segments[which] {
			damaged := [][]byte{slices.Clone(segments[0]), slices.Clone(segments[1])}
			damaged[which][at] ^= 0x10
			p := withSpareRoom(damaged[0])
			require.False(t, segment.Join(&p, damaged[1]), "byte %d of segment %d", at, which)
			require.Equal(t, damaged[0], p.Bytes())
		}
	}
}

func FuzzJoin(f *testing.F) {
	for _, s := range []spec{tcp4(20), tcp6(20)} {
		f.Add(s.segments(10)[0], s.segments(10)[1])
	}
	f.Fuzz(func(t *testing.T, first, next []byte) {
		if p := withSpareRoom(first); segment.Join(&p, next) {
			require.Len(t, split(t, &p, 2), 2)
		}
	})
}
