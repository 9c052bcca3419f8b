package health_test

import (
	"context"
	"fmt"
	"log"
	"net"

	"github.com/carom-dpr/carom/loadinfo/health"
)

// A checker finds that a server accepts connections.
func ExampleChecker() {
	server, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	defer server.Close()

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	checker := health.Checker{
		Services: []health.Target{{Name: "db", Check: health.TCP(server.Addr().String())}},
		Report: func(service string, healthy, _ bool) { // a program passes the SetHealth of its loadinfo.Table
			if healthy {
				fmt.Println(service, "is healthy")
				cancel()
			}
		},
	}
	if err := checker.Run(ctx); err != nil {
		log.Fatal(err)
	}
	// Output: db is healthy
}
