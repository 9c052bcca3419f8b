package main

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"syscall"

	"github.com/carom-dpr/carom/internal/ownport"
)

const (
	// defaultHTTP cannot be reached from other hosts, unless the configuration changes it.
	defaultHTTP = "127.0.0.1:6090"
	// defaultSocket is in a folder that systemd creates for the router.
	defaultSocket = "/run/carom/carom.sock"
	// defaultPin is in the BPF file system of most Linux distributions.
	defaultPin = "/sys/fs/bpf/carom"
	// socketMode gives full access to the router's user and group, and none to others.
	socketMode = 0o660
)

// readDoors reads the addresses of the HTTP server and of the socket.
func (s *settings) readDoors(top *section) {
	s.http, s.socket = netip.MustParseAddrPort(defaultHTTP), defaultSocket
	top.scalar("http", func(text string) (err error) {
		if text == "" {
			s.http = netip.AddrPort{}
			return nil
		}
		if s.http, err = netip.ParseAddrPort(text); err != nil {
			return errors.New("give an address of this host and a port, such as " + defaultHTTP + `, or "" for none`)
		}
		return nil
	})
	top.scalar("socket", func(text string) error {
		if s.socket = text; !filepath.IsAbs(text) {
			return errors.New("give an absolute path, such as " + defaultSocket)
		}
		return nil
	})
}

// doors are the listeners of the router's API.
type doors struct {
	socket net.Listener
	http   net.Listener // nil for none
}

func (s *settings) openDoors() (d doors, err error) {
	if d.socket, err = listenSocket(s.socket); err != nil {
		return d, fmt.Errorf("socket %s: %w", s.socket, err)
	}
	if !s.http.IsValid() {
		return d, nil
	}
	ln, err := ownport.ListenTCP(s.http)
	if err != nil {
		d.socket.Close()
		if errors.Is(err, syscall.EADDRINUSE) {
			err = fmt.Errorf("%w: another process uses it: if that is a router, wait until it has stopped", syscall.EADDRINUSE)
		}
		return d, fmt.Errorf("http %v: %w, or choose another address or port", s.http, err)
	}
	d.http = ln
	return d, nil
}

func (d *doors) close() {
	d.socket.Close()
	if d.http != nil {
		d.http.Close()
	}
}

// listenSocket listens on a path. It removes the socket of a router that was killed.
func listenSocket(path string) (net.Listener, error) {
	if conn, err := net.Dial("unix", path); err == nil {
		conn.Close()
		return nil, errors.New("a router is already running: wait until it has stopped, or give this one its own socket")
	} else if errors.Is(err, syscall.ECONNREFUSED) {
		if err := os.Remove(path); err != nil {
			return nil, fmt.Errorf("an earlier router has left it behind: %w: remove it", err)
		}
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, fmt.Errorf("%w: make the folder, as systemd's RuntimeDirectory=carom does, or choose another path", err)
	}
	ln, err := net.Listen("unix", path)
	if err != nil {
		return nil, fmt.Errorf("%w: give the router's user the right to write there, or choose another path", err)
	}
	if err := os.Chmod(path, socketMode); err != nil {
		ln.Close()
		return nil, err
	}
	return ln, nil
}
