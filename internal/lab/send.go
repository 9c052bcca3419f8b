//go:build linux

package lab

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// Send sends complete IP packets from the host, whatever their source addresses are.
func (h *Host) Send(packets ...[]byte) error {
	return h.Do(func() error {
		s, err := NewSender()
		if err != nil {
			return err
		}
		defer s.Close()
		for _, p := range packets {
			if err := s.Send(p); err != nil {
				return fmt.Errorf("lab: send from %s: %w", h.name, err)
			}
		}
		return nil
	})
}

// A Sender sends complete IP packets from the network namespace in which it was created.
type Sender struct{ v4, v6 int }

// NewSender opens raw sockets, which needs CAP_NET_RAW.
func NewSender() (s Sender, err error) {
	if s.v4, err = unix.Socket(unix.AF_INET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_RAW); err != nil {
		return s, err
	}
	s.v6, err = unix.Socket(unix.AF_INET6, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_RAW)
	if err == unix.EAFNOSUPPORT {
		return s, nil // IPv4 works all the same, and v6 is -1.
	}
	if err != nil {
		unix.Close(s.v4)
	}
	return s, err
}

// Send sends a packet. It blocks while there is no room.
func (s Sender) Send(p []byte) error {
	if p[0]>>4 == 4 {
		return unix.Sendto(s.v4, p, 0, &unix.SockaddrInet4{Addr: [4]byte(p[16:])})
	}
	return unix.Sendto(s.v6, p, 0, &unix.SockaddrInet6{Addr: [16]byte(p[24:])})
}

// Close closes the sockets.
func (s Sender) Close() error {
	if s.v6 == -1 {
		return unix.Close(s.v4)
	}
	return errors.Join(unix.Close(s.v4), unix.Close(s.v6))
}
