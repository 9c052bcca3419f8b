// Package tun carries packets between the engine and the host's kernel through a Linux TUN interface.
//
// Every packet has a virtio_net_hdr before it. So a TCP GSO packet of 64 KiB, or a checksum left to the hardware,
// passes in one system call, both ways. With one ordinary packet per call a TUN is ten times slower. The interface
// disappears when it is closed.
//
// On other systems [Open] returns an error; package dpr has an adapter for other TUN packages.
package tun

import (
	"errors"
	"fmt"

	"github.com/carom-dpr/carom/dpr"
)

// ErrDown means that the interface is not up: the kernel takes no packets from it.
var ErrDown = errors.New("interface is down")

// ErrGone means that somebody deleted the interface.
var ErrGone = errors.New("interface was deleted")

const (
	defaultMTU  = 1500
	minMTU      = 68    // RFC 791: what every IPv4 link must carry
	maxMTU      = 65535 // the kernel's limit for a TUN
	maxNameSize = 15    // IFNAMSIZ without its terminating zero
)

// Config describes the interface to create.
type Config struct {
	// Name is the interface's name, at most 15 bytes. A %d in it stands for the
	// first free number. The default is "carom%d".
	Name string
	// MTU is the interface's MTU in bytes; the default is 1500. It limits what the
	// kernel sends into the interface, not what may be written to it.
	MTU int
	// Up brings the interface up. Otherwise the caller must do so, once addresses and
	// routes are in place; until then Write returns [ErrDown].
	Up bool
}

// withDefaults returns the configuration with its zero fields filled in, or an error that
// names the invalid field.
func (c Config) withDefaults() (Config, error) {
	if c.Name == "" {
		c.Name = "carom%d"
	}
	if c.MTU == 0 {
		c.MTU = defaultMTU
	}
	switch {
	case len(c.Name) > maxNameSize:
		return c, fmt.Errorf("tun: Name %q is longer than the %d bytes of an interface name", c.Name, maxNameSize)
	case c.MTU < minMTU || c.MTU > maxMTU:
		return c, fmt.Errorf("tun: MTU %d is not within %d to %d", c.MTU, minMTU, maxMTU)
	}
	return c, nil
}

// Stats counts packets of an interface since it was opened.
type Stats struct {
	// Read and Written count the packets that passed. A GSO packet counts as one.
	Read, Written uint64
	// Truncated counts packets that were longer than the reader's buffer, Malformed those that
	// the kernel should not have sent. Both were dropped.
	Truncated, Malformed uint64
	// Refused counts packets that the kernel refused, NoHeadroom those without room for the
	// virtio_net_hdr before them. Both were dropped.
	Refused, NoHeadroom uint64
}

var _ dpr.Device = (*Interface)(nil)
