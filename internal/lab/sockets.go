//go:build linux

package lab

import (
	"errors"
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// Control calls f with the descriptor of a socket of package net, such as a *net.TCPConn. The descriptor is valid only
// until f returns.
func Control(socket any, f func(fd int) error) error {
	raw, err := socket.(syscall.Conn).SyscallConn()
	if err != nil {
		return err
	}
	return control(raw, f)
}

func control(raw syscall.RawConn, f func(fd int) error) (err error) {
	failed := raw.Control(func(fd uintptr) { err = f(int(fd)) })
	return errors.Join(failed, err)
}

// CloseListener closes a listener, and frees the port of a *net.TCPListener at once. Close alone would not, while a
// parallel test's child has a copy of the socket between fork and exec.
func CloseListener(ln net.Listener) (err error) {
	if _, ok := ln.(*net.TCPListener); ok {
		err = Control(ln, func(fd int) error { return unix.Shutdown(fd, unix.SHUT_RD) })
	}
	return errors.Join(err, ln.Close())
}

// SetOption sets an option of a socket of package net.
func SetOption(socket any, level, option, value int) error {
	return Control(socket, func(fd int) error { return unix.SetsockoptInt(fd, level, option, value) })
}

// EnableOption returns the Control function of a net.Dialer or a net.ListenConfig whose sockets have an option turned on.
func EnableOption(level, option int) func(network, address string, raw syscall.RawConn) error {
	return func(_, _ string, raw syscall.RawConn) error {
		return control(raw, func(fd int) error { return unix.SetsockoptInt(fd, level, option, 1) })
	}
}

// TCPInfo returns what the kernel knows of a TCP connection.
func TCPInfo(c net.Conn) (info *unix.TCPInfo, _ error) {
	err := Control(c, func(fd int) (err error) {
		info, err = unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
		return err
	})
	return info, err
}

// ServeDatagrams sends a reply to each datagram, until the socket is closed. A request is valid only until its reply is sent.
func ServeDatagrams(socket net.PacketConn, reply func(request []byte, from net.Addr) []byte) {
	request := make([]byte, 1<<16)
	for {
		n, from, err := socket.ReadFrom(request)
		if err != nil {
			return
		}
		_, _ = socket.WriteTo(reply(request[:n], from), from) // one that is too long for its path is lost
	}
}
