//go:build !linux

package gue

func newSocket(conn Conn, _ bool) socket { return newPlainSocket(conn) }
