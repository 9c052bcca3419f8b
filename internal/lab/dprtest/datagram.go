package dprtest

import (
	"bytes"
	"net"
	"net/netip"
	"sync"
)

// An Inbox is the receiving half of a UDP socket in memory. A test's socket embeds it, and decides where writes go.
type Inbox struct {
	Queue   chan Datagram
	Closed  chan struct{} // Close closes it
	closing sync.Once
}

// A Datagram is the result of one read.
type Datagram struct {
	From netip.AddrPort
	Data []byte
	Err  error
}

// NewInbox returns an Inbox that holds up to size datagrams.
func NewInbox(size int) *Inbox {
	return &Inbox{Queue: make(chan Datagram, size), Closed: make(chan struct{})}
}

// Offer queues a copy of b. Like a kernel, it drops b if the queue is full.
func (in *Inbox) Offer(from netip.AddrPort, b []byte) {
	select {
	case in.Queue <- Datagram{From: from, Data: bytes.Clone(b)}:
	default:
	}
}

// ReadFromUDPAddrPort waits for a datagram, or for Close.
func (in *Inbox) ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error) {
	select {
	case d := <-in.Queue:
		return copy(b, d.Data), d.From, d.Err
	case <-in.Closed:
		return 0, netip.AddrPort{}, net.ErrClosed
	}
}

// Close ends all reads. It may be called again.
func (in *Inbox) Close() error {
	in.closing.Do(func() { close(in.Closed) })
	return nil
}

// ReplyWith answers each datagram with a text, until the socket is closed.
func ReplyWith(socket net.PacketConn, text string) {
	for b := make([]byte, 64); ; {
		_, from, err := socket.ReadFrom(b)
		if err != nil {
			return
		}
		_, _ = socket.WriteTo([]byte(text), from)
	}
}
