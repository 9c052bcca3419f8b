package setting

import (
	"fmt"
	"net/netip"
)

// minNetworkBits is the length of the largest networks that hosts are in, such as 10.0.0.0/8 and fd00::/8.
const minNetworkBits = 8

// CheckPrefixLength returns an error if a prefix has probably lost a digit of its length. An address with the length of
// its network, such as 192.0.2.11/24, is a usual way to write that network. But 10.9.0.1/2 is a quarter of the Internet.
func CheckPrefixLength(p netip.Prefix) error {
	if p.Bits() >= minNetworkBits || p == p.Masked() {
		return nil
	}
	return fmt.Errorf("the length /%d ignores most of that address: give the whole length, such as %s/%d, or %v if you mean all of that",
		p.Bits(), p.Addr(), p.Addr().BitLen(), p.Masked())
}
