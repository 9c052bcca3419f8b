// Package platformtest has machines that exist only in this process, for tests.
package platformtest

import (
	"context"
	"errors"
	"net"
	"net/netip"

	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/platform/native"
)

// Simulated has the methods of a platform.Machine that exists only in this process, apart from OpenParts.
type Simulated struct{}

// IsSimulated implements platform.Machine.
func (Simulated) IsSimulated() bool { return true }

// Dial implements platform.Machine. It fails, since the machine has no network.
func (Simulated) Dial(context.Context, netip.AddrPort) (net.Conn, error) {
	return nil, errors.ErrUnsupported
}

// IsRouterRunning implements platform.Machine. No other process can have a router on such a machine.
func (Simulated) IsRouterRunning() bool { return false }

// CurrentNamespace implements platform.Machine. The namespace is the real one, in which a reload looks for an address.
func (Simulated) CurrentNamespace() platform.Namespace { return native.Machine{}.CurrentNamespace() }

// A Prepared machine has the parts for one router open already, and no servers.
type Prepared struct {
	Simulated
	Parts platform.Parts
}

// OpenParts implements platform.Machine.
func (m Prepared) OpenParts(*spec.Spec, *resolve.Cache) (platform.Parts, error) { return m.Parts, nil }
