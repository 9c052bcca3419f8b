package dprtest_test

import (
	"fmt"
	"net/netip"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// A test builds a valid packet, and one with a fault that Check finds.
func Example() {
	client, server := netip.MustParseAddrPort("203.0.113.7:40000"), netip.MustParseAddrPort("192.0.2.1:80")
	syn := dprtest.TCP(client, server, dprtest.Options{Flags: dprtest.SYN, MSS: 1460})
	fmt.Println(dprtest.Describe(syn))
	fmt.Println("valid:", dprtest.Check(syn) == nil)

	broken := dprtest.TCP(client, server, dprtest.Options{Flags: dprtest.SYN, Checksum: dprtest.ChecksumWrong})
	fmt.Println("valid:", dprtest.Check(broken) == nil)
	// Output:
	// 203.0.113.7 > 192.0.2.1 ttl 64 id 0x0, TCP 40000 > 80 S seq 0 ack 0 win 65535 payload 0, 44 bytes
	// valid: true
	// valid: false
}
