package hostnet_test

import (
	"errors"
	"log"

	"github.com/carom-dpr/carom/dpr/hostnet"
)

// An uninstaller removes what routers have left in the kernel for their connections. It needs root. Programs
// get the datapath itself from node.Open.
func ExampleRemove() {
	switch err := hostnet.Remove(hostnet.DefaultPin); {
	case errors.Is(err, hostnet.ErrRouterRunning):
		log.Println("carom is still in use:", err)
	case err != nil:
		log.Fatal(err)
	}
}
