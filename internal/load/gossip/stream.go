package gossip

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/internal/load/reports"
)

// maxStreams is how many streams from peers are served at once, once they have proved that they have the key. Each
// takes milliseconds, so if there are more, most of them are idle, and the listener closes some.
const maxStreams = 32

// A stream is a connection whose message is read completely before memberlist sees any of
// it. Memory is used only as bytes arrive, and no more are read than a cluster needs. Each
// side sends exactly one message.
type stream struct {
	net.Conn
	t      *transport
	loaded bool // the message has been read
	in     bytes.Reader
	err    error // the reason why it could not be read
}

func (s *stream) Write(b []byte) (int, error) {
	s.t.budget.spend(len(b), time.Now())
	return s.Conn.Write(b)
}

func (s *stream) Read(b []byte) (int, error) {
	if !s.loaded {
		s.loaded = true
		s.load()
	}
	if s.err != nil {
		return 0, s.err
	}
	return s.in.Read(b)
}

func (s *stream) load() {
	msg, err := readMessage(s.Conn, s.t.maxHosts)
	switch {
	case err == nil:
		s.in.Reset(msg)
	case len(msg) > 0: // the peer has sent something
		from, _ := netip.ParseAddrPort(s.RemoteAddr().String())
		s.t.recordRefusal(err, from.Addr())
		s.err = err
	default:
		s.err = errNoResponse
	}
}

// errNoResponse tells the operator where to look, since a host does not say why it closes a stream.
var errNoResponse = errors.New("gossip: no response; if that host refuses this one, its log says why")

// Limits for an exchange of full state, in bytes.
const (
	perMember = 256                                  // its name, address and versions, with their field names
	perReport = 2 + maxAgeLen + reports.MaxReportLen // including its length
	perStream = 1024                                 // everything around them
)

// membersPerHost is how many members there may be for each host: memberlist keeps dead members for
// some time, and a host at a new address is a new member.
const membersPerHost = 4

// errTooLong is logged, since the cluster may really be that large.
var errTooLong = fmt.Errorf("%w: longer than any message that a cluster needs", reports.ErrMalformed)

// encryptMsg is the first byte of an encrypted message. The length of the rest follows in 4
// bytes. The rest begins with the version of the encryption.
const encryptMsg = 10

// readMessage reads one encrypted message of a cluster with that many hosts. With an error
// it returns what it has read.
func readMessage(from io.Reader, hosts int) ([]byte, error) {
	var msg bytes.Buffer
	read := func(n int64) error {
		_, err := io.CopyN(&msg, from, n)
		if err != nil {
			return fmt.Errorf("%w: %w", reports.ErrTruncated, err)
		}
		return nil
	}
	const headLen = 1 + 4 + 1 // encryptMsg, length, version
	if err := read(headLen); err != nil {
		return msg.Bytes(), err
	}
	head := msg.Bytes()
	length := int64(binary.BigEndian.Uint32(head[1:]))
	maxLength := perStream + int64(hosts)*(membersPerHost*perMember+perReport)
	switch {
	case head[0] != encryptMsg || head[5] != encryptionVersion:
		return head, reports.ErrKey
	case length == 0:
		return head, reports.ErrMalformed
	case length > maxLength:
		return head, errTooLong
	}
	err := read(length - 1) // the version has been read already
	return msg.Bytes(), err
}
