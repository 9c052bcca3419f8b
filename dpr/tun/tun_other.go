//go:build !linux

package tun

import (
	"errors"
	"fmt"
	"io"
	"runtime"

	"github.com/carom-dpr/carom/dpr"
)

// Interface is a TUN interface. This system has none.
type Interface struct {
	// Name is its name.
	Name string
}

var errUnsupported = fmt.Errorf("tun: needs Linux, and this is %s: %w",
	runtime.GOOS, errors.ErrUnsupported)

// Open returns an error that matches errors.ErrUnsupported.
func Open(string) (*Interface, error) { return nil, errUnsupported }

func adopt(io.ReadWriteCloser) (*Interface, error) { return nil, errUnsupported }

func checkPolled(io.ReadWriteCloser) error { return nil }

func askKernel(io.ReadWriteCloser) (name string, flags uint16, err error) {
	return "", 0, errUnsupported
}

// Read returns an error.
func (i *Interface) Read([]dpr.Packet) (int, error) { return 0, errUnsupported }

// Write returns an error.
func (i *Interface) Write([]dpr.Packet) (int, error) { return 0, errUnsupported }

// Close does nothing.
func (i *Interface) Close() error { return nil }
