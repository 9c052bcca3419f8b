package dialer

import (
	"cmp"
	"errors"
	"maps"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/balance/loadrule"
)

// A Service has the dialer's connections to one service, and counts them as load. Any goroutine may use it.
type Service struct {
	// Memory is lb.Snapshot.Memory, and Epoch the zero of the policy's clock.
	Memory sync.Map
	Epoch  time.Time
	Local  atomic.Int32 // how many connections go to this host

	mu     sync.Mutex
	conns  map[*conn]bool // true once a connection is established
	opened atomic.Uint64
}

// open returns a connection without a socket. It counts already, since the next choice must not wait for its handshake.
func (s *Service) open(host *Host) *conn {
	c := &conn{service: s, host: host, began: time.Now()}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.conns[c] = false
	cmp.Or(host.Count, &s.Local).Add(1)
	return c
}

func (s *Service) establish(c *conn, socket net.Conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c.Conn = socket
	s.conns[c] = true
	if c.host.IsLocal {
		s.opened.Add(1)
	}
}

// release stops counting a connection. It may be repeated.
func (s *Service) release(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, isCounted := s.conns[c]; isCounted {
		delete(s.conns, c)
		cmp.Or(c.host.Count, &s.Local).Add(-1) // Count may be a former router's, but the peer's next report has the end.
	}
}

// CloseAt closes the established connections to a host.
func (s *Service) CloseAt(host string) {
	s.mu.Lock()
	conns := maps.Clone(s.conns)
	s.mu.Unlock()
	for c, isEstablished := range conns {
		if isEstablished && c.host.ID == host {
			c.Close()
		}
	}
}

// CountWork returns the work of the connections to this host, and how many there have been. s may be nil.
func (s *Service) CountWork() (work loadrule.Work, opened uint64) {
	if s == nil {
		return work, 0
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	for c := range s.conns {
		isLately := now.Sub(c.began)-time.Duration(c.workedAt.Load()) < loadrule.WorkTime
		if !c.host.IsLocal || !isLately {
			continue
		}
		work.Active++
		if c.isWaiting.Load() {
			work.Waiting++
		}
	}
	return work, s.Opened()
}

// Opened returns how many connections have gone to this host so far. s may be nil.
func (s *Service) Opened() uint64 {
	if s == nil {
		return 0
	}
	return s.opened.Load()
}

// A conn is a connection that counts as load until it is closed. A peer's datapath sees whether it has work. For this
// host, Read and Write find that out, by the main rules of loadrule.Work.
type conn struct {
	net.Conn
	service   *Service
	host      *Host
	began     time.Time
	workedAt  atomic.Int64 // the time from began until the latest request or answer
	isWaiting atomic.Bool
}

func (c *conn) Write(b []byte) (int, error) {
	if c.host.IsLocal && len(b) > loadrule.MaxControlLen {
		c.workedAt.Store(int64(time.Since(c.began)))
		c.isWaiting.Store(true)
	}
	return c.Conn.Write(b)
}

func (c *conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if !c.host.IsLocal || n == 0 {
		return n, err
	}
	isAnswer := c.isWaiting.Swap(false)
	if age := time.Since(c.began); isAnswer || age < loadrule.YoungTime || n > loadrule.MaxMessageLen {
		c.workedAt.Store(int64(age))
	}
	return n, err
}

func (c *conn) Close() error {
	c.service.release(c)
	return c.Conn.Close()
}

// CloseWrite is that of net.TCPConn, which proxies and package net/http look for.
func (c *conn) CloseWrite() error {
	if socket, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return socket.CloseWrite()
	}
	return errors.ErrUnsupported
}
