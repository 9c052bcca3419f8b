package vnet

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

func TestHeaderMustFitItsPacket(t *testing.T) {
	packet := []byte{32: 5 << 4, 39: 0} // with the length of a TCP header
	partial := dpr.GSO{NeedsCsum: true, CsumStart: 20, CsumOffset: 16}
	frame := func(offset, size uint16) dpr.GSO {
		return dpr.GSO{Type: dpr.GSOTCP4, NeedsCsum: true, CsumStart: 20, CsumOffset: offset, HdrLen: 40, Size: size}
	}
	for name, tt := range map[string]struct {
		gso    dpr.GSO
		length int
		ok     bool
	}{
		"no offload":             {dpr.GSO{}, 40, true},
		"checksum at the end":    {partial, 38, true},
		"checksum beyond it":     {partial, 37, false},
		"only headers":           {frame(16, 1), 40, true},
		"headers cut":            {frame(16, 1), 39, false},
		"cut before the flags":   {frame(6, 1), 33, false},
		"cut before the length":  {frame(6, 1), 32, false},
		"cut in a UDP header":    {dpr.GSO{Type: dpr.GSOUDP, NeedsCsum: true, CsumStart: 20, Size: 1}, 27, false},
		"empty segments":         {frame(16, 0), 40, false},
		"frame with a whole sum": {dpr.GSO{Type: dpr.GSOUDP, Size: 1}, 40, false},
	} {
		h := bytes.Repeat([]byte{0xff}, Len) // buffers are reused
		Put(h, packet[:tt.length], tt.gso, 0)
		require.Equal(t, tt.gso.HdrLen, native.Uint16(h[2:]), name)
		_, ok := Parse(h, packet[:tt.length], 0)
		require.Equal(t, tt.ok, ok, name)
	}
}

func TestOnlyCWRMarksAFrameForECN(t *testing.T) {
	for flags, want := range map[byte]byte{0x7f: 0x04, 0x80: 0x84} {
		h := make([]byte, Len)
		Put(h, []byte{53: flags}, dpr.GSO{Type: dpr.GSOTCP6, CsumStart: 40}, 0)
		require.Equal(t, want, h[1])
	}
}

func TestRoundTrip(t *testing.T) {
	tcp := make([]byte, 300)
	tcp[20+tcpDataOff], tcp[20+tcpFlags] = 8<<4, tcpCWR
	tcp[40+tcpDataOff] = 5 << 4
	for name, g := range map[string]dpr.GSO{
		"none":    {},
		"partial": {NeedsCsum: true, CsumStart: 20, CsumOffset: 16},
		"tcp4":    {Type: dpr.GSOTCP4, NeedsCsum: true, CsumStart: 20, CsumOffset: 16, HdrLen: 52, Size: 100},
		"tcp6":    {Type: dpr.GSOTCP6, NeedsCsum: true, CsumStart: 40, CsumOffset: 16, HdrLen: 60, Size: 100},
		"udp":     {Type: dpr.GSOUDP, NeedsCsum: true, CsumStart: 20, CsumOffset: 6, HdrLen: 28, Size: 100},
	} {
		t.Run(name, func(t *testing.T) {
			var h [Len]byte
			Put(h[:], tcp, g, 14)
			require.Equal(t, name == "tcp4", h[1]&gsoECN != 0)
			native.PutUint16(h[2:], 9999) // the kernel's header length differs
			got, ok := Parse(h[:], tcp, 14)
			require.True(t, ok)
			require.Equal(t, g, got)
		})
	}
}

func FuzzVnet(f *testing.F) {
	f.Add([]byte{1, 1, 52, 0, 100, 0, 20, 0, 16, 0}, make([]byte, 90))
	f.Add([]byte{1, 5, 28, 0, 100, 0, 20, 0, 6, 0}, make([]byte, 90))
	f.Fuzz(func(t *testing.T, h, b []byte) {
		if len(h) < Len {
			return
		}
		g, ok := Parse(h, b, 0)
		if !ok {
			return
		}
		require.LessOrEqual(t, int(g.HdrLen), len(b))
		if g.NeedsCsum {
			require.LessOrEqual(t, int(g.CsumStart)+int(g.CsumOffset)+2, len(b))
		}
		var back [Len]byte
		Put(back[:], b, g, 0)
		again, ok := Parse(back[:], b, 0)
		require.True(t, ok)
		require.Equal(t, g, again)
	})
}
