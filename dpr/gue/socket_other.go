//go:build !linux

package gue

func newSocket(conn Conn, _ bool) socket { return newPlainSocket(conn) }

func openSideSocket(Conn, bool) sideSocket { return nil }
