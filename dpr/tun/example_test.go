package tun_test

import (
	"fmt"
	"log"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/tun"
)

// This prints the length of each packet that the kernel routes to a new interface, once that is up. It needs Linux and
// CAP_NET_ADMIN.
func Example() {
	device, err := tun.Open("example0")
	if err != nil {
		log.Fatal(err)
	}
	defer device.Close()
	packets := dpr.NewPackets(8, dpr.MaxPacket)
	for {
		n, err := device.Read(packets)
		if err != nil {
			log.Println(err)
			return
		}
		for _, p := range packets[:n] {
			fmt.Println(p.Len, "bytes")
		}
	}
}
