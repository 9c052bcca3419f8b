//go:build linux

package lab

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"time"

	"golang.org/x/sys/unix"
)

// strayPort is below the ports that a kernel chooses. On those of an earlier connection a server may be in TIME_WAIT,
// which acknowledges the byte instead, and begins anew with each retransmission.
const strayPort = 1023

// AwaitReset sends a byte on a TCP connection that only this host knows, and returns nil when it is reset. The
// kernel retransmits the byte, so an error means that it was dropped until the timeout.
func (h *Host) AwaitReset(to netip.AddrPort, timeout time.Duration) error {
	return h.AwaitResetFrom(strayPort, to, timeout)
}

// AwaitResetFrom is [Host.AwaitReset] from a given port, which other sockets of the host may have too.
func (h *Host) AwaitResetFrom(port int, to netip.AddrPort, timeout time.Duration) error {
	// In repair mode a socket connects without a handshake.
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{Port: port}, Control: EnableOption(unix.IPPROTO_TCP, unix.TCP_REPAIR)}
	c, err := h.DialWith(context.Background(), &dialer, "tcp", to.String())
	if err != nil {
		return fmt.Errorf("lab: forge a connection from %s: %w", h.name, err)
	}
	defer c.Close()
	err = errors.Join(setRepair(c, unix.TCP_REPAIR_OFF_NO_WP), c.SetDeadline(time.Now().Add(timeout)))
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
	if err := setRepair(c, unix.TCP_REPAIR_ON); err != nil {
		return 0, err
	}
	var seq int
	err := Control(c, func(fd int) error {
		err := unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_REPAIR_QUEUE, sendQueue)
		if err == nil {
			seq, err = unix.GetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_QUEUE_SEQ)
		}
		return err
	})
	return uint32(seq), errors.Join(err, setRepair(c, unix.TCP_REPAIR_OFF_NO_WP))
}

// WrongSeq returns a blind attacker's guess of [NextSeq] that is sure to miss. A fixed seed alone would not ensure that,
// since the kernel draws the true number.
func WrongSeq(c *net.TCPConn, dice *rand.Rand) (uint32, error) {
	const margin = 64 << 20 // more than any window of the kernel or of a datapath
	next, err := NextSeq(c)
	return next + margin + dice.Uint32N(1<<32-2*margin), err
}

func setRepair(c net.Conn, mode int) error {
	return SetOption(c, unix.IPPROTO_TCP, unix.TCP_REPAIR, mode)
}
