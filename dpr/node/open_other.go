//go:build !linux

package node

import (
	"errors"
	"net/netip"
)

var errNotLinux = errors.New("node: Open works on Linux only; use New with a Host of your own")

// Open returns an error on this system; New makes a node from the caller's parts.
func Open(Config) (*Node, error) { return nil, errNotLinux }

// Check returns the error of Open.
func Check(Config, []netip.AddrPort) error { return errNotLinux }
