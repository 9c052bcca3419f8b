//go:build !linux

package inspect

import (
	"errors"
	"net"
)

func listenAbstract(string) (net.Listener, error) { return nil, errors.ErrUnsupported }

// CheckOwner fails, since only Linux has abstract sockets.
func CheckOwner(net.Conn) error { return errors.ErrUnsupported }
