package bpf_test

import (
	"errors"
	"log"

	"github.com/carom-dpr/carom/internal/datapath/bpf"
)

// An uninstaller removes what routers have left in the kernel for their connections. It needs root. Programs
// get the datapath itself from node.Open.
func ExampleRemove() {
	switch err := bpf.Remove(bpf.DefaultPin); {
	case errors.Is(err, bpf.ErrRouterRunning):
		log.Println("carom is still in use:", err)
	case err != nil:
		log.Fatal(err)
	}
}
