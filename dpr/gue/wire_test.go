package gue

import (
	"bytes"
	"encoding/hex"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/auth/clusterkey"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

var (
	client4 = netip.MustParseAddrPort("203.0.113.7:50001")
	server4 = netip.MustParseAddrPort("192.0.2.1:80")
	client6 = netip.MustParseAddrPort("[2001:db8:1::7]:50001")
	server6 = netip.MustParseAddrPort("[2001:db8::1]:80")

	hostA4, hostB4 = netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.2")
	hostA6, hostB6 = netip.MustParseAddr("fd00::1"), netip.MustParseAddr("fd00::2")

	keyOne, keyTwo       = strings.Repeat("01", 16), strings.Repeat("02", 16)
	signerOne, signerTwo = clusterkey.Signer{0: 1, 15: 2}, clusterkey.Signer{0: 3, 15: 4}

	inner4 = dprtest.TCP(client4, server4, dprtest.Options{Flags: dprtest.ACK, Payload: []byte("hello")})
	inner6 = dprtest.UDP(client6, server6, dprtest.Options{Payload: []byte("hello")})
)

func ring(t testing.TB, keys ...string) *keyring {
	t.Helper()
	secrets, err := clusterkey.Parse(keys)
	require.NoError(t, err)
	return new(keyring(clusterkey.Signers(secrets)))
}

// datagram returns the datagram that a host with this keyring sends for a packet.
func (r *keyring) datagram(inner []byte, src, dst netip.Addr) []byte {
	b := append(bytes.Repeat([]byte{0xff}, headerLen), inner...) // buffers are reused
	r.putHeader(b, inner[0]>>4, src, dst)
	return b
}

// TestWire fixes the bytes that hosts of different versions must agree on, including the BPF datapath. The cookies
// were computed with another implementation of SipHash-2-4.
func TestWire(t *testing.T) {
	for name, tc := range map[string]struct {
		inner    []byte
		src, dst netip.Addr
		keys     keyring
		want     string
	}{
		"IPv6 inside":    {inner6, hostA4, hostB4, keyring{signerOne}, "03290000 00000000 a2909e783069dcc4"},
		"key":            {inner4, hostA4, hostB4, keyring{signerOne}, "03040000 00000000 a2909e783069dcc4"},
		"two keys, IPv6": {inner4, hostA6, hostB6, keyring{signerTwo, signerOne}, "03040000 00000000 aff5da9fb299b930"},
	} {
		t.Run(name, func(t *testing.T) {
			r := &tc.keys
			b := r.datagram(tc.inner, tc.src, tc.dst)
			require.Equal(t, strings.ReplaceAll(tc.want, " ", ""), hex.EncodeToString(b[:headerLen]))
			inner, why := r.decap(b, tc.src, tc.dst)
			require.Equal(t, notDropped, why)
			require.Equal(t, tc.inner, inner)
		})
	}
}

func TestOverhead(t *testing.T) {
	require.Equal(t, 44, header.TunnelOverhead(false))
	require.Equal(t, 64, header.TunnelOverhead(true))
}

func TestDecapRefuses(t *testing.T) {
	const (
		gue4    = "\x03\x04\x00\x00"                                      // GUE's own fields before an IPv4 packet
		private = "\x00\x00\x00\x00" + "\xa2\x90\x9e\x78\x30\x69\xdc\xc4" // with the cookie of signerOne
	)
	good := string(inner4)
	for name, tc := range map[string]struct {
		datagram string
		want     reason
	}{
		"good":                      {gue4 + private + good, notDropped},
		"tunnel and back":           {gue4 + "\x00\x00\x01\x00" + private[4:] + good, notDropped},
		"padding":                   {gue4 + private + good + "\x00\x00", notDropped},
		"empty":                     {"", tooShort},
		"half a header":             {"\x03\x04\x00", tooShort},
		"header beyond the end":     {gue4 + private[:11], tooShort},
		"variant 1":                 {good, badHeader},
		"variant 2":                 {"\x83\x04\x00\x00" + private + good, badHeader},
		"flags":                     {"\x03\x04\x00\x01" + private + good, badHeader},
		"high flags":                {"\x03\x04\x80\x00" + private + good, badHeader},
		"no private field":          {"\x00\x04\x00\x00" + good, badHeader},
		"longer private field":      {"\x04\x04\x00\x00" + private + private[:4] + good, badHeader},
		"GRO":                       {gue4 + "\x00\x00\x00\x01" + private[4:] + good, notDropped},
		"reserved bits":             {gue4 + "\x00\x00\x00\x02" + private[4:] + good, badHeader},
		"no IP inside":              {"\x03\x06\x00\x00" + private + good, badHeader},
		"last hop":                  {gue4 + "\x02\x00\x00\x00" + private[4:] + good, notDropped},
		"plain GUE header alone":    {"\x00\x04\x00\x00", badHeader},
		"hops":                      {gue4 + "\x03\x00\x00\x00" + private[4:] + good, tooManyHops},
		"IPv6 said, IPv4 inside":    {"\x03\x29\x00\x00" + private + good, badInner},
		"inner cut":                 {gue4 + private + good[:len(good)-1], badInner},
		"inner shorter than header": {gue4 + private + good[:19], badInner},
		"nothing inside":            {gue4 + private, badInner},
		"reserved byte":             {gue4 + "\x00\x01\x00\x00" + private[4:] + good, badHeader},
		"no cookie":                 {gue4 + string(make([]byte, privateLen)) + good, badCookie},
		"wrong cookie":              {gue4 + private[:11] + "\xc5" + good, badCookie},
	} {
		t.Run(name, func(t *testing.T) {
			inner, why := keyring{signerTwo, signerOne}.decap([]byte(tc.datagram), hostA4, hostB4)
			require.Equal(t, tc.want, why)
			if why == notDropped {
				require.Equal(t, inner4, inner)
			}
		})
	}
}

// TestCookieIsBoundToItsAddresses uses a cookie between other hosts than its own.
func TestCookieIsBoundToItsAddresses(t *testing.T) {
	r := ring(t, keyOne, keyTwo)
	b := r.datagram(inner6, hostA4, hostB4)
	for _, ends := range [][2]netip.Addr{{hostB4, hostA4}, {hostB4, hostB4}, {hostA4, hostA4}} {
		_, why := r.decap(b, ends[0], ends[1])
		require.Equal(t, badCookie, why)
	}
}

func TestReasonsHaveNames(t *testing.T) {
	require.Len(t, new(Uplink).Stats().Dropped, int(numReasons)-1)
	require.NotContains(t, new(Uplink).Stats().Dropped, "")
}

func drops(u *Uplink) (all [numReasons]uint64) {
	for why, name := range reasonNames {
		all[why] = u.Stats().Dropped[name]
	}
	return all
}

func passed(u *Uplink) Stats { return Stats{Sent: u.Stats().Sent, Received: u.Stats().Received} }

func FuzzDatagram(f *testing.F) {
	r := ring(f, keyOne)
	f.Add(r.datagram(inner4, hostA4, hostB4))
	f.Add(r.datagram(inner6, hostA4, hostB4))
	f.Fuzz(func(t *testing.T, b []byte) {
		if inner, why := r.decap(b, hostA4, hostB4); why == notDropped {
			again, why := r.decap(r.datagram(inner, hostA4, hostB4), hostA4, hostB4)
			require.Equal(t, notDropped, why)
			require.Equal(t, inner, again)
		}
	})
}
