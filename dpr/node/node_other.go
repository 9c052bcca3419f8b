//go:build !linux

package node

import (
	"net"
	"time"

	"github.com/carom-dpr/carom/internal/flow/flowstate"
)

// No router runs on these systems, so no member waits for one.

type (
	namespace       struct{}
	successorMarker struct{}
)

func currentNamespace() namespace                { return namespace{} }
func (namespace) do(f func() error) error        { return f() }
func (namespace) close()                         {}
func (*successorMarker) claim()                  {}
func (*successorMarker) release()                {}
func isRouterRunning() bool                      { return false }
func isSuccessorWaiting() bool                   { return false }
func kernelRoundTrip(*net.TCPConn) time.Duration { return 0 }
func isPortInUse(error) bool                     { return false }

func kernelTraffic(*net.TCPConn) (_ flowstate.Traffic, isKnown bool) {
	return flowstate.Traffic{}, false
}
