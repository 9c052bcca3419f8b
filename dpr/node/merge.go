package node

import (
	"errors"
	"net"
	"sync"
)

// A mergedListener accepts from several listeners. Its address is that of the first.
type mergedListener struct {
	net.Listener
	results chan acceptResult
	closed  chan struct{}
	close   func() error
}

type acceptResult struct {
	conn net.Conn
	err  error
}

// mergeListeners returns one listener for all, which owns them.
func mergeListeners(all []net.Listener) net.Listener {
	if len(all) == 1 {
		return all[0]
	}
	m := &mergedListener{Listener: all[0], results: make(chan acceptResult), closed: make(chan struct{})}
	m.close = sync.OnceValue(func() error {
		close(m.closed)
		return closeAll(all)
	})
	for _, ln := range all {
		go m.acceptFrom(ln)
	}
	return m
}

// acceptFrom passes on errors, too, so that the server decides how long to pause after one.
func (m *mergedListener) acceptFrom(ln net.Listener) {
	for {
		conn, err := ln.Accept()
		select {
		case m.results <- acceptResult{conn, err}:
		case <-m.closed:
			if err == nil {
				conn.Close() // A closed listener also ends the connections in the kernel's queue.
			}
			return
		}
	}
}

func (m *mergedListener) Accept() (net.Conn, error) {
	select {
	case r := <-m.results:
		return r.conn, r.err
	case <-m.closed:
		return nil, &net.OpError{Op: "accept", Net: "tcp", Addr: m.Addr(), Err: net.ErrClosed}
	}
}

func (m *mergedListener) Close() error { return m.close() }

func closeAll(listeners []net.Listener) (err error) {
	for _, ln := range listeners {
		err = errors.Join(err, ln.Close())
	}
	return err
}
