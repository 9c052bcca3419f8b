package segment_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/linux/segment"
)

// split splits p in batches with the given number of buffers.
func split(t testing.TB, p *dpr.Packet, batch int) [][]byte {
	t.Helper()
	var s segment.Splitter
	require.True(t, s.Start(p), "no valid GSO packet: %+v", p.GSO)
	dst := dpr.NewPackets(batch, s.MaxLen())
	var out [][]byte
	for s.Left() > 0 {
		left := s.Left()
		n, ok := s.Next(dst)
		require.True(t, ok)
		require.Equal(t, min(left, batch), n)
		for _, q := range dst[:n] {
			require.Zero(t, q.GSO)
			require.Equal(t, p.Peer, q.Peer)
			out = append(out, append([]byte{}, q.Bytes()...))
		}
	}
	return out
}

func TestSplit(t *testing.T) {
	with := func(s spec, change func(*spec)) spec { change(&s); return s }
	for name, tc := range map[string]struct {
		spec spec
		size int
	}{
		"tcp4, short last segment":      {with(tcp4(5000), func(s *spec) { s.Flags |= dprtest.PSH | dprtest.FIN | dprtest.CWR | dprtest.ECE }), 1448},
		"tcp4, equal segments":          {tcp4(4 * 1000), 1000},
		"tcp4, one segment":             {tcp4(100), 1448},
		"tcp4, no payload":              {tcp4(0), 1448},
		"tcp4, shortest header alone":   {with(tcp4(0), func(s *spec) { s.TCPOptions = nil }), 1448},
		"udp4, no payload":              {udp4(0), 1200},
		"tcp4, odd size":                {tcp4(1001), 333},
		"tcp4, 64 KiB":                  {tcp4(65535 - 52), 1448},
		"tcp4, one byte each":           {tcp4(50), 1},
		"tcp4, IP options":              {with(tcp4(300), func(s *spec) { s.IPOptions = []byte{7, 3, 4, 1} }), 100},
		"tcp4, accurate ECN":            {with(tcp4(300), func(s *spec) { s.rsvd = 1; s.Flags |= dprtest.CWR }), 100},
		"tcp6":                          {with(tcp6(5000), func(s *spec) { s.Flags |= dprtest.PSH }), 1428},
		"tcp6, 64 KiB":                  {tcp6(65535 - 72), 1428},
		"udp4":                          {udp4(3000), 1200},
		"udp4, checksum computes to 0":  {zeroSum(), 2},
		"udp6":                          {udp6(3600), 1200},
		"udp4, last segment of one odd": {udp4(2401), 1200},
	} {
		t.Run(name, func(t *testing.T) {
			want := tc.spec.segments(tc.size)
			p := tc.spec.gsoPacket(tc.size)
			p.Peer = 7
			require.Equal(t, want, split(t, &p, 64))
			for _, batch := range []int{len(want) - 1, len(want), len(want) + 1} {
				if batch > 0 {
					require.Equal(t, want, split(t, &p, batch))
				}
			}
		})
	}
}

// zeroSum is a datagram whose first segment has a computed checksum of 0.
func zeroSum() spec {
	s := udp4(4)
	s.Payload = []byte{0, 0, 1, 2}
	first := s.segments(2)[0]
	copy(s.Payload, first[26:28])
	return s
}

func TestSplitRefuses(t *testing.T) {
	for name, spoil := range map[string]func(*dpr.Packet){
		"size 0":                      func(p *dpr.Packet) { p.GSO.Size = 0 },
		"complete checksum":           func(p *dpr.Packet) { p.GSO.NeedsCsum = false },
		"transport before IP ends":    func(p *dpr.Packet) { p.GSO.CsumStart = 16 },
		"transport after IP ends":     func(p *dpr.Packet) { p.GSO.CsumStart = 24 },
		"transport beyond the packet": func(p *dpr.Packet) { p.GSO.CsumStart = 65000 },
		"wrong checksum field":        func(p *dpr.Packet) { p.GSO.CsumOffset = 6 },
		"wrong family":                func(p *dpr.Packet) { p.GSO.Type = dpr.GSOTCP6 },
		"unknown type":                func(p *dpr.Packet) { p.GSO.Type = 9 },
		"no IP":                       func(p *dpr.Packet) { p.Bytes()[0] = 0x95 },
		"short TCP header":            func(p *dpr.Packet) { p.Bytes()[32] = 0x40 },
		"TCP header beyond the packet": func(p *dpr.Packet) {
			p.Len = 50
		},
		"empty":                            func(p *dpr.Packet) { p.Len = 0 },
		"TCP header cut before its length": func(p *dpr.Packet) { p.Len = 30 },
		"too long":                         func(p *dpr.Packet) { p.Buf, p.Len = append(p.Buf, 0), dpr.MaxPacket+1 },
		"short IPv4 header":                func(p *dpr.Packet) { *p = udp4(100).gsoPacket(10); p.Bytes()[0], p.GSO.CsumStart = 0x44, 16 },
		"UDP inside the IPv6 header":       func(p *dpr.Packet) { *p = udp6(100).gsoPacket(10); p.GSO.CsumStart = 32 },
		"UDP without IP":                   func(p *dpr.Packet) { *p = udp6(100).gsoPacket(10); p.Bytes()[0] = 0x90 },
		"ordinary and empty":               func(p *dpr.Packet) { p.Len, p.GSO = 0, dpr.GSO{} },
		"ordinary, checksum outside":       func(p *dpr.Packet) { p.GSO.Type, p.GSO.CsumStart = dpr.GSONone, 65000 },
	} {
		t.Run(name, func(t *testing.T) {
			p := tcp4(100).gsoPacket(10)
			var s segment.Splitter
			require.True(t, s.Start(&p))
			spoil(&p)
			require.False(t, s.Start(&p))
			require.Zero(t, s.Left())
		})
	}
}

func TestSplitShortBufferLosesNothing(t *testing.T) {
	p := tcp4(250).gsoPacket(100)
	var s segment.Splitter
	require.True(t, s.Start(&p))
	dst := dpr.NewPackets(3, s.MaxLen())
	small := dpr.NewPackets(1, s.MaxLen()-1)
	n, ok := s.Next([]dpr.Packet{dst[0], small[0]})
	require.False(t, ok)
	require.Equal(t, 1, n)
	n, ok = s.Next(dst)
	require.True(t, ok)
	require.Equal(t, 2, n)
	require.Equal(t, tcp4(250).segments(100)[2], dst[1].Bytes())
}

func TestSplitNeedsNoSpareRoom(t *testing.T) {
	p := udp4(150).gsoPacket(100)
	var s segment.Splitter
	require.True(t, s.Start(&p))
	require.Equal(t, 128, s.MaxLen())
	n, _ := s.Next([]dpr.Packet{{Buf: make([]byte, dpr.Headroom+128)}, {Buf: make([]byte, dpr.Headroom+78)}})
	require.Equal(t, 2, n)
}

func TestOrdinaryPacketIsItsOnlySegment(t *testing.T) {
	want := tcp4(10).bytes(false)
	for name, p := range map[string]dpr.Packet{
		"complete checksum": dprtest.Packet(want, dpr.GSO{}),
		"partial checksum":  dprtest.Packet(tcp4(10).bytes(true), dpr.GSO{NeedsCsum: true, CsumStart: 20, CsumOffset: 16}),
	} {
		require.Equal(t, [][]byte{want}, split(t, &p, 2), name)
	}
}

func TestSplitKeepsWrongChecksumsWrong(t *testing.T) {
	p := tcp4(250).gsoPacket(100)
	p.Bytes()[10] ^= 1     // IPv4
	p.Bytes()[20+16] ^= 16 // TCP
	for i, b := range split(t, &p, 3) {
		want := tcp4(250).segments(100)[i]
		require.NotEqual(t, want[10:12], b[10:12])
		require.NotEqual(t, want[36:38], b[36:38])
	}
}

func TestCompleteChecksum(t *testing.T) {
	for name, s := range map[string]spec{
		"tcp4": tcp4(101), "tcp6": tcp6(100), "udp4": udp4(7), "udp6": udp6(0), "udp4 zero": func() spec {
			s := zeroSum()
			s.Payload = s.Payload[:2]
			return s
		}(),
	} {
		t.Run(name, func(t *testing.T) {
			p := s.gsoPacket(1)
			p.GSO.Type = dpr.GSONone
			require.True(t, new(segment.Splitter).Start(&p))
			require.Equal(t, s.bytes(false), p.Bytes())
			require.Zero(t, p.GSO)
		})
	}
	p := tcp4(10).gsoPacket(5)
	p.GSO.Type, p.GSO.CsumStart = dpr.GSONone, uint16(p.Len-17)
	require.False(t, new(segment.Splitter).Start(&p), "the field ends one byte beyond the packet")
}

func TestTrimPadding(t *testing.T) {
	pad := make([]byte, 9)
	for name, tc := range map[string]struct {
		b    []byte
		want int // 0: refused
	}{
		"v4":                     {tcp4(10).bytes(false), 62},
		"v4 padded":              {append(tcp4(10).bytes(false), pad...), 62},
		"v4 cut":                 {tcp4(10).bytes(false)[:61], 0},
		"v4 total length 0":      {append([]byte{0x45, 0, 0, 0}, make([]byte, 60)...), 0},
		"v4 shorter than header": {tcp4(0).bytes(false)[:19], 0},
		"v6 padded":              {append(tcp6(10).bytes(false), pad...), 82},
		"v6 cut":                 {tcp6(10).bytes(false)[:81], 0},
		"v6 shorter than header": {tcp6(0).bytes(false)[:39], 0},
		"v4 cut in its length":   {[]byte{0x45, 0, 0}, 0},
		"v6 cut in its length":   {[]byte{0x60, 0, 0, 0, 0}, 0},
		"v4 header alone":        {tcp4(0).ipHeader(), 20},
		"v6 header alone":        {tcp6(0).ipHeader(), 40},
		"neither":                {append([]byte{0x10}, make([]byte, 60)...), 0},
		"empty":                  {nil, 0},
	} {
		t.Run(name, func(t *testing.T) {
			got, ok := segment.TrimPadding(tc.b)
			require.Equal(t, tc.want != 0, ok)
			require.Len(t, got, tc.want)
		})
	}
}

func TestNothingAllocates(t *testing.T) {
	p := tcp4(64000).gsoPacket(1448)
	dst := dpr.NewPackets(64, 2000)
	var s segment.Splitter
	require.Zero(t, testing.AllocsPerRun(10, func() {
		s.Start(&p)
		s.Next(dst)
	}))
	require.Zero(t, s.Left())
}

// FuzzSplit feeds a GSO packet of any bytes with any offload state.
func FuzzSplit(f *testing.F) {
	for _, s := range []spec{tcp4(500), tcp6(500), udp4(500), udp6(500)} {
		p := s.gsoPacket(100)
		f.Add(p.Bytes(), uint8(p.GSO.Type), true, p.GSO.CsumStart, p.GSO.CsumOffset, p.GSO.Size)
	}
	f.Fuzz(func(t *testing.T, b []byte, typ uint8, needs bool, start, offset, size uint16) {
		if len(b) > dpr.MaxPacket {
			return
		}
		p := dprtest.Packet(b, dpr.GSO{Type: dpr.GSOType(typ), NeedsCsum: needs, CsumStart: start, CsumOffset: offset, Size: size})
		var s segment.Splitter
		if !s.Start(&p) {
			return
		}
		dst := dpr.NewPackets(1, s.MaxLen())
		payload := 0
		for s.Left() > 0 {
			n, ok := s.Next(dst)
			require.True(t, ok)
			require.Equal(t, 1, n)
			payload += dst[0].Len - s.HeaderLen()
		}
		require.Equal(t, p.Len-s.HeaderLen(), payload)
	})
}

func BenchmarkSplit(b *testing.B) {
	p := tcp4(64000).gsoPacket(1448)
	dst := dpr.NewPackets(64, 2000)
	var s segment.Splitter
	b.SetBytes(int64(p.Len))
	for b.Loop() {
		s.Start(&p)
		s.Next(dst)
	}
}
