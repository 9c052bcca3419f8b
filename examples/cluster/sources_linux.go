package main

import (
	"context"
	"net"
	"net/netip"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/packet/header"
)

// A sourceWatch opens connections, and checks the source of all SYN-ACKs that arrive at its host.
// It also sees those that TCP drops because nobody dialled their source.
type sourceWatch struct {
	sourceCheck
	raw  *net.IPConn
	done chan struct{}
}

// watchSources watches the replies that arrive in this process's network namespace.
func watchSources(ipv6 bool) (*sourceWatch, error) {
	network := "ip4:tcp"
	if ipv6 {
		network = "ip6:tcp"
	}
	raw, err := net.ListenIP(network, nil)
	if err != nil {
		return nil, err
	}
	w := &sourceWatch{raw: raw, done: make(chan struct{})}
	go w.read()
	return w, nil
}

func (w *sourceWatch) read() {
	defer close(w.done)
	buf := make([]byte, header.TCPLen)
	for {
		n, from, err := w.raw.ReadFromIP(buf) // reads only the TCP header
		if err != nil {
			return
		}
		if h := header.TCP(buf); n == len(buf) && h.Flags()&(header.SYN|header.ACK) == header.SYN|header.ACK {
			source, _ := netip.AddrFromSlice(from.IP)
			w.checkSynAck(h.DstPort(), source)
		}
	}
}

// dial is a dialer. It binds before it connects, so that the port is known before the reply
// arrives.
func (w *sourceWatch) dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	d := net.Dialer{Control: func(_, _ string, c syscall.RawConn) (err error) {
		if cerr := c.Control(func(fd uintptr) { err = w.bind(int(fd), to.Addr()) }); cerr != nil {
			return cerr
		}
		return err
	}}
	return d.DialContext(ctx, "tcp", to.String())
}

func (w *sourceWatch) bind(fd int, to netip.Addr) error {
	var wildcard unix.Sockaddr = &unix.SockaddrInet4{}
	if to.Is6() {
		wildcard = &unix.SockaddrInet6{}
	}
	if err := unix.Bind(fd, wildcard); err != nil {
		return err
	}
	bound, err := unix.Getsockname(fd)
	if err != nil {
		return err
	}
	switch a := bound.(type) {
	case *unix.SockaddrInet4:
		w.recordDial(uint16(a.Port), to)
	case *unix.SockaddrInet6:
		w.recordDial(uint16(a.Port), to)
	}
	return nil
}

func (w *sourceWatch) close() {
	w.raw.Close()
	<-w.done
}
