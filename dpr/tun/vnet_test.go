package tun

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

func TestVnetHeaderMustFitItsPacket(t *testing.T) {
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
		h := bytes.Repeat([]byte{0xff}, vnetLen) // buffers are reused
		putVnet(h, packet[:tt.length], tt.gso)
		require.Equal(t, tt.gso.HdrLen, native.Uint16(h[2:]), name)
		_, ok := parseVnet(h, packet[:tt.length])
		require.Equal(t, tt.ok, ok, name)
	}
}

func TestOnlyCWRMarksAFrameForECN(t *testing.T) {
	for flags, want := range map[byte]byte{0x7f: 0x04, 0x80: 0x84} {
		h := make([]byte, vnetLen)
		putVnet(h, []byte{53: flags}, dpr.GSO{Type: dpr.GSOTCP6, CsumStart: 40})
		require.Equal(t, want, h[1])
	}
}
