package chaos

import (
	"context"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// This file has the TCP connections between routers: the control channel, and the pings.

// dial connects to a peer's listener. It retransmits a lost SYN every second.
func (p *process) dial(ctx context.Context, to netip.AddrPort) (conn net.Conn, err error) {
	for pause := 2 * wireDelay; conn == nil && err == nil; pause = time.Second {
		if !cadence.Sleep(ctx, pause) {
			return nil, ctx.Err()
		}
		p.act(func() { conn, err = p.shakeHands(to.Addr()) })
	}
	return conn, err
}

// shakeHands returns neither a connection nor an error if a packet is lost.
func (p *process) shakeHands(to netip.Addr) (net.Conn, error) {
	peer := p.w.reach(p.kernel, to)
	if peer == nil || peer.host.isDeaf || p.w.reach(peer, p.addr()) == nil {
		return nil, nil
	}
	if peer.router == nil {
		return nil, syscall.ECONNREFUSED
	}
	near := p.newStream()
	far := peer.router.newStream()
	near.other, far.other = far, near
	if !peer.router.listener.Offer(far) {
		return nil, syscall.ECONNREFUSED
	}
	return near, nil
}

// A stream is one end of a connection. A loss delays its bytes, as with TCP.
type stream struct {
	p       *process
	other   *stream
	changed sync.Cond // wakes Read

	unsent, received []byte
	isSending        bool // a timer will call send
	isClosed, hasEOF bool
	readDeadline     time.Time
}

func (p *process) newStream() *stream {
	s := &stream{p: p}
	s.changed.L = &p.w.mu
	p.streams = append(p.streams, s)
	return s
}

func (s *stream) Read(b []byte) (int, error) {
	s.p.w.mu.Lock()
	defer s.p.w.mu.Unlock()
	for {
		switch {
		case s.isClosed:
			return 0, net.ErrClosed
		case !s.readDeadline.IsZero() && !lasts(s.readDeadline):
			return 0, os.ErrDeadlineExceeded
		case len(s.received) > 0:
			n := copy(b, s.received)
			s.received = s.received[n:]
			return n, nil
		case s.hasEOF:
			return 0, io.EOF
		}
		s.changed.Wait()
	}
}

func (s *stream) Write(b []byte) (int, error) {
	s.p.w.mu.Lock()
	defer s.p.w.mu.Unlock()
	if s.isClosed {
		return 0, net.ErrClosed
	}
	s.unsent = append(s.unsent, b...)
	s.startSending()
	return len(b), nil
}

func (s *stream) startSending() {
	if s.isSending {
		return
	}
	const firstTimeout = 200 * time.Millisecond
	w := s.p.w
	s.isSending = true
	w.after(wireDelay+w.chance.seconds(0, w.controlLag.Seconds()), func() { s.send(firstTimeout) })
}

// send gives the other end what was written, and the end of the stream. After a loss it waits for the timeout.
func (s *stream) send(timeout time.Duration) {
	w := s.p.w
	switch w.reach(s.p.kernel, s.other.p.addr()) {
	case nil:
		w.after(timeout, func() { s.send(2 * timeout) })
		return
	case s.other.p.kernel:
		s.other.received = append(s.other.received, s.unsent...)
		s.other.hasEOF = s.isClosed
		s.other.changed.Broadcast()
	default: // the other host has rebooted, and resets the connection
		s.hasEOF = true
		s.changed.Broadcast()
	}
	s.unsent = nil
	s.isSending = false
}

// shut is Close for a caller that holds the lock.
func (s *stream) shut() {
	if !s.isClosed {
		s.isClosed = true
		s.changed.Broadcast()
		s.startSending()
	}
}

func (s *stream) Close() error {
	s.p.w.locked(s.shut)
	return nil
}

func (s *stream) SetReadDeadline(t time.Time) error {
	s.p.w.locked(func() {
		s.readDeadline = t
		s.changed.Broadcast()
		if lasts(t) {
			s.p.w.after(time.Until(t), s.changed.Broadcast)
		}
	})
	return nil
}

func (s *stream) SetDeadline(t time.Time) error  { return s.SetReadDeadline(t) }
func (*stream) SetWriteDeadline(time.Time) error { return nil } // Write never blocks
func (s *stream) LocalAddr() net.Addr            { return s.p.listener.Addr() }
func (s *stream) RemoteAddr() net.Addr           { return s.other.p.listener.Addr() }
