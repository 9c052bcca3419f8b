//go:build !linux

package network

import (
	"errors"
	"net/netip"
)

// FindAddrs fails, since it needs Linux.
func FindAddrs(string) ([]netip.Addr, error) { return nil, errors.New("a router needs Linux") }
