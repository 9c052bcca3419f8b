package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

const (
	// Each session sends paceBytes every pacePeriod. 500 sessions, of which a third only echo, make 110 Mbit/s.
	pacePeriod = 100 * time.Millisecond
	paceBytes  = 4 << 10
	echoBytes  = 8
)

// A session is a long connection. All of its data is checked.
type session struct {
	progress
	conn   *net.TCPConn
	cmd    byte               // its command for the server
	server byte               // the name of its server
	lostAt time.Time          // when its server went away, if at all
	stuck  bool               // it had not continued when it was told to end
	stop   context.CancelFunc // makes it end normally
	ended  chan struct{}      // closed when it has ended
	err    error              // valid after its end
}

// frontend returns the address that the session has dialled.
func (s *session) frontend() netip.Addr {
	return s.conn.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap()
}

// sessionKinds are the commands of sessions, which are used in turn.
var sessionKinds = []byte{cmdEcho, cmdSteadyUpload, cmdSteadyDownload, webRequests, webUpgrade}

// A sessionDialer is a host of the lab, or a net.Dialer.
type sessionDialer interface {
	DialContext(ctx context.Context, network, address string) (net.Conn, error)
}

// dialSession opens a connection, and sends the command to the server.
func dialSession(ctx context.Context, from sessionDialer, to netip.Addr, cmd byte) (*session, error) {
	port := uint16(bulkPort)
	if isHTTP(cmd) {
		port = httpPort
	}
	conn, err := from.DialContext(ctx, "tcp", netip.AddrPortFrom(to, port).String())
	if err != nil {
		return nil, err
	}
	s := &session{conn: conn.(*net.TCPConn), cmd: cmd, ended: make(chan struct{})}
	conn.SetDeadline(time.Now().Add(launch.StartTimeout))
	if isHTTP(cmd) {
		s.server, err = s.request("/")
	} else {
		s.server, err = s.sendCommand()
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	conn.SetDeadline(time.Time{})
	s.last = time.Now()
	return s, nil
}

// sendCommand sends the command and returns the name of the server.
func (s *session) sendCommand() (byte, error) {
	if _, err := s.conn.Write([]byte{s.cmd}); err != nil {
		return 0, err
	}
	var name [1]byte
	_, err := io.ReadFull(s.conn, name[:])
	return name[0], err
}

// progress records when a connection last transferred data, and its longest gap.
type progress struct {
	mu   sync.Mutex
	last time.Time
	gap  time.Duration
}

func (p *progress) recordProgress(now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.gap = max(p.gap, now.Sub(p.last))
	p.last = now
}

func (p *progress) hasProgressedSince(t time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.last.After(t)
}

// run transfers data until stop is done, and then checks that all of it has arrived.
func (s *session) run(stop context.Context) {
	defer close(s.ended)
	defer s.conn.Close()
	s.err = s.transfer(stop)
	s.recordProgress(time.Now())
}

func (s *session) transfer(stop context.Context) error {
	switch s.cmd {
	case cmdEcho, webUpgrade:
		return s.repeat(stop, s.echo)
	case webRequests:
		return s.repeat(stop, s.sendUniqueRequest)
	case cmdSteadyDownload:
		defer context.AfterFunc(stop, func() { s.conn.CloseWrite() })()
		return receiveSteadily(s.conn, func() { s.recordProgress(time.Now()) })
	}
	return s.upload(stop)
}

// repeat calls exchange at a steady pace until stop is done.
func (s *session) repeat(stop context.Context, exchange func() error) error {
	tick := time.NewTicker(pacePeriod)
	defer tick.Stop()
	for {
		if err := exchange(); err != nil {
			return err
		}
		s.recordProgress(time.Now())
		select {
		case <-stop.Done():
			return nil
		case <-tick.C:
		}
	}
}

// echo sends random bytes and waits for them.
func (s *session) echo() error {
	sent, got := make([]byte, echoBytes), make([]byte, echoBytes)
	rand.Read(sent)
	if _, err := s.conn.Write(sent); err != nil {
		return err
	}
	if _, err := io.ReadFull(s.conn, got); err != nil {
		return err
	}
	if !bytes.Equal(sent, got) {
		return errWrongBytes
	}
	return nil
}

// upload measures progress by the acknowledged bytes. The local kernel would accept data long after nothing
// arrives any more.
func (s *session) upload(stop context.Context) error {
	var acked uint64
	err := sendSteadily(s.conn, stop.Done(), func() {
		if n := ackedBytes(s.conn); n > acked {
			acked = n
			s.recordProgress(time.Now())
		}
	})
	if err != nil {
		return err
	}
	if err := s.conn.CloseWrite(); err != nil {
		return err
	}
	_, err = io.ReadFull(s.conn, make([]byte, 1)) // the server responds if the checksum is correct
	return err
}

func ackedBytes(c *net.TCPConn) uint64 {
	info, err := lab.TCPInfo(c)
	if err != nil {
		return 0
	}
	return info.Bytes_acked
}

var errWrongBytes = errors.New("wrong bytes")

// sendSteadily writes random bytes at a steady pace until stop, and then their checksum.
func sendSteadily(w io.Writer, stop <-chan struct{}, sent func()) error {
	tick := time.NewTicker(pacePeriod)
	defer tick.Stop()
	buf, sum := make([]byte, paceBytes), uint32(0)
	for {
		select {
		case <-stop:
			_, err := w.Write(binary.LittleEndian.AppendUint32(nil, sum))
			return err
		case <-tick.C:
		}
		rand.Read(buf)
		sum = crc32.Update(sum, crc32.IEEETable, buf)
		if _, err := w.Write(buf); err != nil {
			return err
		}
		sent()
	}
}

// serveSteadily sends until the client has closed its side.
func serveSteadily(c net.Conn) {
	ended := make(chan struct{})
	go func() {
		io.Copy(io.Discard, c)
		close(ended)
	}()
	sendSteadily(c, ended, func() {})
}

// crcResidue is the checksum of any data that is followed by its own checksum.
const crcResidue = 0x2144df1c

// receiveSteadily reads and checks the output of sendSteadily.
func receiveSteadily(r io.Reader, received func()) error {
	buf, sum := make([]byte, paceBytes), uint32(0)
	for {
		n, err := r.Read(buf)
		sum = crc32.Update(sum, crc32.IEEETable, buf[:n])
		switch {
		case err == io.EOF && sum == crcResidue:
			return nil
		case err == io.EOF:
			return errWrongBytes
		case err != nil:
			return err
		}
		received()
	}
}
