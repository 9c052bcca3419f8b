//go:build !linux

package raw

import (
	"errors"
	"fmt"
	"net/netip"
	"runtime"

	"github.com/carom-dpr/carom/dpr"
)

// A Socket is a set of raw sockets. This system has none that would do.
type Socket struct{}

var errUnsupported = fmt.Errorf("raw: needs Linux, and this is %s: %w", runtime.GOOS, errors.ErrUnsupported)

// Open returns an error that matches errors.ErrUnsupported.
func Open() (*Socket, error) { return nil, errUnsupported }

// SetPeers returns an error.
func (s *Socket) SetPeers([]dpr.Peer) error { return errUnsupported }

// LinkMTU returns 0.
func (s *Socket) LinkMTU(dpr.PeerID) int { return 0 }

// NextHop returns zeros.
func (s *Socket) NextHop(dpr.PeerID, bool) (netip.Addr, int) { return netip.Addr{}, 0 }

// Write returns an error.
func (s *Socket) Write([]dpr.Packet) (int, error) { return 0, errUnsupported }

// Close does nothing.
func (s *Socket) Close() error { return nil }

// Dropped returns nil.
func (s *Socket) Dropped() map[string]uint64 { return nil }
