//go:build linux

package lab

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// strayPort is below the ports that a kernel chooses. On those of an earlier connection a server may be in TIME_WAIT,
// which acknowledges the byte instead, and begins anew with each retransmission.
const strayPort = 1023

// AwaitReset sends a byte on a TCP connection that only this host knows, and returns nil when it is reset. The
// kernel retransmits the byte, so an error means that it was dropped until the timeout.
func (h *Host) AwaitReset(to netip.AddrPort, timeout time.Duration) error {
	// In repair mode a socket connects without a handshake.
	dialer := net.Dialer{
		LocalAddr: &net.TCPAddr{Port: strayPort},
		Control:   func(_, _ string, c syscall.RawConn) error { return setRepair(c, unix.TCP_REPAIR_ON) },
	}
	var c net.Conn
	err := h.Do(func() (err error) {
		c, err = dialer.Dial("tcp", to.String())
		return err
	})
	if err != nil {
		return fmt.Errorf("lab: forge a connection from %s: %w", h.name, err)
	}
	defer c.Close()
	raw, err := c.(*net.TCPConn).SyscallConn()
	if err == nil {
		err = errors.Join(setRepair(raw, unix.TCP_REPAIR_OFF_NO_WP), c.SetDeadline(time.Now().Add(timeout)))
	}
	if err == nil {
		_, err = c.Write([]byte{0})
	}
	if err == nil {
		_, err = c.Read(make([]byte, 1))
	}
	if errors.Is(err, unix.ECONNRESET) {
		return nil
	}
	return errors.Join(fmt.Errorf("lab: a stray packet to %v gets no reset", to), err)
}

// NextSeq returns the sequence number of the next byte that is written to a connection. Nobody may use the connection
// meanwhile.
func NextSeq(c *net.TCPConn) (uint32, error) {
	const sendQueue = 2 // TCP_SEND_QUEUE of <linux/tcp.h>
	raw, err := c.SyscallConn()
	if err == nil {
		err = setRepair(raw, unix.TCP_REPAIR_ON)
	}
	if err != nil {
		return 0, err
	}
	var seq int
	failed := raw.Control(func(fd uintptr) {
		err = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_REPAIR_QUEUE, sendQueue)
		if err == nil {
			seq, err = unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_QUEUE_SEQ)
		}
	})
	return uint32(seq), errors.Join(failed, err, setRepair(raw, unix.TCP_REPAIR_OFF_NO_WP))
}

// WrongSeq returns a blind attacker's guess of [NextSeq] that is sure to miss. A fixed seed alone would not ensure that,
// since the kernel draws the true number.
func WrongSeq(c *net.TCPConn, dice *rand.Rand) (uint32, error) {
	const margin = 64 << 20 // more than any window of the kernel or of a datapath
	next, err := NextSeq(c)
	return next + margin + dice.Uint32N(1<<32-2*margin), err
}

func setRepair(c syscall.RawConn, mode int) (err error) {
	failed := c.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_REPAIR, mode) })
	return errors.Join(failed, err)
}
