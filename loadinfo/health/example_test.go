package health_test

import (
	"context"
	"fmt"
	"log"
	"net"

	"github.com/carom-dpr/carom/loadinfo/health"
)

// A check passes while a server accepts connections.
func ExampleTCP() {
	server, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	check := health.TCP(server.Addr().String())
	fmt.Println("healthy:", check(context.Background()) == nil)
	server.Close()
	fmt.Println("healthy:", check(context.Background()) == nil)
	// Output:
	// healthy: true
	// healthy: false
}
