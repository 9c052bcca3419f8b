package header_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/packet/header"
)

func TestRemoveTimestamps(t *testing.T) {
	const (
		timestamps = "080a cafebabe 00000000"
		padding    = "0101 01010101 01010101"
		md5        = "1312 00112233445566778899aabbccddeeff"
		auth       = "1d10 0101 00112233445566778899aabb"
	)
	for _, tt := range []struct{ name, options, want string }{
		{"of Linux", "020405b4 0402" + timestamps + "01 030307", "020405b4 0402" + padding + "01 030307"},
		{"at an odd offset", "01" + timestamps + "00", "01" + padding + "00"},
		{"with TCP-MD5", md5 + timestamps, md5 + padding},
		{"with TCP-AO", timestamps + "0101" + auth, timestamps + "0101" + auth},
		{"none", "020405b4", "020405b4"},
		{"behind the end", "0000" + timestamps, "0000" + timestamps},
		{"cut off", "080a cafe", "080a cafe"},
	} {
		for family, build := range clampFamilies {
			t.Run(family+"/"+tt.name, func(t *testing.T) {
				for _, partial := range []bool{false, true} {
					got := build(header.TCPFields{Flags: header.SYN, Options: unhex(tt.options)})
					want := build(header.TCPFields{Flags: header.SYN, Options: unhex(tt.want)})
					var p header.Packet
					require.Equal(t, header.OK, p.Parse(got))
					if partial {
						header.TCP(want[p.L4:]).SetChecksum(header.TCP(got[p.L4:]).Checksum())
					}
					p.RemoveTimestamps(got, partial)
					require.Equal(t, want, got)
				}
			})
		}
	}
}
