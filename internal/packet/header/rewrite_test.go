package header_test

import (
	"bytes"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// rewritten returns a packet after Rewrite, and whether that has worked.
func rewritten(t require.TestingT, b []byte, from, to netip.AddrPort, partial bool) ([]byte, bool) {
	var h header.Packet
	b = slices.Clone(b)
	require.Equal(t, header.OK, h.Parse(b))
	src, dst := from.Addr().As16(), to.Addr().As16()
	ok := h.Rewrite(b, &header.PackedTuple{Src: header.AddrWords(&src), Dst: header.AddrWords(&dst), SrcPort: from.Port(), DstPort: to.Port()}, partial)
	return b, ok
}

// A rewritten packet equals one that was built with the new ends, and so with checksums computed afresh.
func TestRewrite(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		size := rapid.SampledFrom([]int{4, 16}).Draw(t, "bytes of an address")
		extremes := rapid.OneOf(rapid.SampledFrom([]byte{0, 0xff}), rapid.Byte()) // they cause carries
		end := rapid.Custom(func(t *rapid.T) netip.AddrPort {
			a, _ := netip.AddrFromSlice(rapid.SliceOfN(extremes, size, size).Draw(t, "address"))
			return netip.AddrPortFrom(a, rapid.Uint16().Draw(t, "port"))
		}).Filter(func(a netip.AddrPort) bool { return !a.Addr().Is4In6() })
		ends := rapid.SliceOfNDistinct(end, 5, 5, netip.AddrPort.Addr).Draw(t, "ends")
		a, b, c, d, router := ends[0], ends[1], ends[2], ends[3], ends[4].Addr()
		o := dprtest.Options{Payload: rapid.SliceOfN(extremes, 0, 9).Draw(t, "payload"), ID: rapid.Uint16().Draw(t, "ID")}
		same := func(name string, in, want []byte, from, to netip.AddrPort) {
			got, ok := rewritten(t, in, from, to, o.Checksum == dprtest.ChecksumPartial)
			require.True(t, ok, name)
			require.Empty(t, dprtest.Diff(want, got), name)
		}

		// The quoted checksum would stay, so there is none.
		quoted := func(from, to netip.AddrPort) []byte {
			return dprtest.UDP(from, to, dprtest.Options{Checksum: dprtest.ChecksumZero})
		}
		about := func(sender netip.Addr, b []byte) []byte {
			return dprtest.PortUnreachable(sender, b, dprtest.ShortQuote)
		}
		same("error", about(a.Addr(), quoted(b, a)), about(c.Addr(), quoted(d, c)), c, d)
		same("error of a router", about(router, quoted(b, a)), about(router, quoted(d, a)), a, d)

		long := dprtest.Options{Payload: bytes.Repeat([]byte{7}, 1500)}
		want := dprtest.Fragment(dprtest.UDP(c, d, long), 1280)
		for i, fragment := range dprtest.Fragment(dprtest.UDP(a, b, long), 1280) {
			if size == 16 {
				copy(want[i][44:48], fragment[44:]) // the identification
			}
			same("fragment", fragment, want[i], c, d)
		}

		if rapid.Bool().Draw(t, "options") {
			o.IPOptions, o.Extensions = []byte{1, 1}, []dprtest.Extension{dprtest.DestOpts(16)}
		}
		for _, o.Checksum = range []dprtest.Checksum{dprtest.ChecksumValid, dprtest.ChecksumPartial} {
			same("TCP", dprtest.TCP(a, b, o), dprtest.TCP(c, d, o), c, d)
			same("UDP", dprtest.UDP(a, b, o), dprtest.UDP(c, d, o), c, d)
		}
		o.Checksum = dprtest.ChecksumZero
		same("UDP without a checksum", dprtest.UDP(a, b, o), dprtest.UDP(c, d, o), c, d)
	})
}

// In UDP a checksum of 0 is sent as 0xffff (RFC 768).
func TestRewriteNeverRemovesAChecksum(t *testing.T) {
	a, b, c := netip.MustParseAddrPort("192.0.2.1:1"), netip.MustParseAddrPort("192.0.2.2:2"), netip.MustParseAddrPort("192.0.2.3:3")
	o := dprtest.Options{Payload: []byte{0, 0}}
	copy(o.Payload, dprtest.UDP(a, c, o)[26:])
	got, _ := rewritten(t, dprtest.UDP(a, b, o), a, c, false)
	require.Equal(t, []byte{0xff, 0xff}, got[26:28])
}

func TestRewriteRefuses(t *testing.T) {
	a, b := netip.MustParseAddrPort("[2001:db8::1]:1"), netip.MustParseAddrPort("[2001:db8::2]:2")
	later := dprtest.Fragment(dprtest.UDP(b, a, dprtest.Options{Payload: make([]byte, 2000)}), 1280)[1]
	for name, in := range map[string][]byte{
		"an authentication header":   dprtest.TCP(a, b, dprtest.Options{Extensions: []dprtest.Extension{dprtest.Auth(1, 1)}}),
		"a quote without both ports": dprtest.PortUnreachable(a.Addr(), dprtest.UDP(b, a, dprtest.Options{}), 3),
		"a quoted later fragment":    dprtest.PortUnreachable(a.Addr(), later, 16),
	} {
		got, ok := rewritten(t, in, b, a, false)
		require.False(t, ok, name)
		require.Equal(t, in, got, name)
	}
}
