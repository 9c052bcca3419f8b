package tun

import (
	"errors"
	"fmt"
	"os"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/segment"
)

// Interface is a TUN interface.
//
// It implements [dpr.Device]: one goroutine reads while any number write. Read fills the
// caller's buffers. Buffers made for [dpr.MaxPacket] bytes hold every packet; a packet that
// is longer than its buffer is dropped and counted. Write puts its header into the ten
// bytes before a packet.
type Interface struct {
	// Name is the name that the kernel gave the interface.
	Name string
	// Index is the interface's index in the kernel.
	Index int

	file  *os.File
	count struct{ read, written, cut, malformed, refused, headless atomic.Uint64 }
}

// newInterface makes an interface from a non-blocking descriptor, and owns it.
func newInterface(fd int, name string) *Interface {
	return &Interface{Name: name, file: os.NewFile(uintptr(fd), "tun "+name)}
}

// Stats returns the interface's counters. Any goroutine may call it.
func (i *Interface) Stats() Stats {
	c := &i.count
	return Stats{
		Read: c.read.Load(), Written: c.written.Load(), Cut: c.cut.Load(), Malformed: c.malformed.Load(),
		Refused: c.refused.Load(), Headless: c.headless.Load(),
	}
}

// Close unblocks a pending Read and removes the interface. It may be called more than once.
func (i *Interface) Close() error {
	if err := i.file.Close(); !errors.Is(err, os.ErrClosed) {
		return err
	}
	return nil
}

// Read waits for a packet and returns it in pkts[0], whose buffer must be longer than
// dpr.Headroom. After Close the error matches os.ErrClosed. If the interface was deleted,
// it matches [ErrGone].
func (i *Interface) Read(pkts []dpr.Packet) (int, error) {
	for len(pkts) > 0 {
		p := &pkts[0]
		n, err := i.file.Read(p.Buf[dpr.Headroom-vnetLen:])
		if err != nil {
			return 0, i.fault("read", err)
		}
		if i.accept(p, n-vnetLen) {
			i.count.read.Add(1)
			return 1, nil
		}
	}
	return 0, nil
}

// accept turns the n bytes that were read into p into a packet, or counts why it cannot.
func (i *Interface) accept(p *dpr.Packet, n int) bool {
	end := dpr.Headroom + max(n, 0)
	b, ok := segment.Whole(p.Buf[dpr.Headroom:end])
	if !ok && end == len(p.Buf) {
		i.count.cut.Add(1)
		return false
	}
	*p = dpr.Packet{Buf: p.Buf, Off: dpr.Headroom, Len: len(b)}
	if ok {
		p.GSO, ok = parseVnet(p.Buf[dpr.Headroom-vnetLen:], b)
	}
	if !ok {
		i.count.malformed.Add(1)
	}
	return ok
}

// Write passes packets to the kernel, including super-frames and partial checksums. If the
// kernel refuses a packet because of its content, the packet is dropped and counted. The
// error matches os.ErrClosed, [ErrGone] or [ErrDown].
func (i *Interface) Write(pkts []dpr.Packet) (sent int, err error) {
	for k := range pkts {
		p := &pkts[k]
		if p.Off < vnetLen {
			i.count.headless.Add(1)
			continue
		}
		b := p.Buf[p.Off-vnetLen : p.Off+p.Len]
		putVnet(b, p.Bytes(), p.GSO)
		if _, err := i.file.Write(b); err == nil {
			sent++
		} else if err = i.fault("write", err); fatal(err) {
			i.count.written.Add(uint64(sent))
			return sent, err
		} else {
			i.count.refused.Add(1)
		}
	}
	i.count.written.Add(uint64(sent))
	return sent, nil
}

func fatal(err error) bool {
	return errors.Is(err, os.ErrClosed) || errors.Is(err, ErrDown) || errors.Is(err, ErrGone)
}

// fault converts an error of the kernel for the caller.
func (i *Interface) fault(op string, err error) error {
	var errno unix.Errno
	switch {
	case errors.Is(err, os.ErrClosed):
		err = os.ErrClosed
	case errors.Is(err, unix.EIO):
		err = ErrDown
	case errors.Is(err, unix.EBADFD), errors.Is(err, unix.EFAULT), // EFAULT: while a Read waited
		!errors.As(err, &errno): // from the poller, after EPOLLERR
		err = ErrGone
	}
	return fmt.Errorf("tun: %s %s: %w", op, i.Name, err)
}
