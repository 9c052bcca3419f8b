package tun

import (
	"errors"
	"math"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/linux/vnet"
)

func TestReadDropsBadPackets(t *testing.T) {
	i, far := fake(t)
	plain, unknown, fits := make([]byte, vnet.Len), []byte{1: 99, vnet.Len - 1: 0}, udpDatagram(50)
	for _, frame := range [][]byte{
		slices.Concat(plain, udpDatagram(51)),
		plain[:3], slices.Concat(plain, fits[:40]), slices.Concat(unknown, fits),
		slices.Concat(plain, fits),
	} {
		_, err := unix.Write(far, frame)
		require.NoError(t, err)
	}
	n, err := i.Read(nil)
	require.NoError(t, err)
	require.Zero(t, n)
	buf := make([]byte, dpr.Headroom+len(fits))
	pkts := []dpr.Packet{{Buf: buf, From: 7}}
	n, err = i.Read(pkts)
	require.NoError(t, err)
	require.Equal(t, []dpr.Packet{{Buf: buf, Off: dpr.Headroom, Len: len(fits)}}, pkts[:n])
}

func TestInterruptedWriteIsCounted(t *testing.T) {
	r, w, err := os.Pipe()
	require.NoError(t, err)
	defer r.Close()
	i := &Interface{Name: "pipe", file: w}
	rest := make([]dpr.Packet, longBatch) // only a long batch waits in the file's Write
	go func() {
		r.Read(make([]byte, 1))
		i.Close()
	}()
	// The second packet is longer than the pipe, so it waits for Close.
	buf := make([]byte, vnet.Len+2<<20)
	n, err := i.Write(append([]dpr.Packet{{Buf: buf, Off: vnet.Len, Len: 1}, {Buf: buf, Off: vnet.Len, Len: 2 << 20}}, rest...))
	require.ErrorIs(t, err, os.ErrClosed)
	require.EqualError(t, err, "tun: write pipe: file already closed")
	require.Equal(t, 1, n)
}

func TestErrorsOfTheKernel(t *testing.T) {
	i := newInterface(os.NewFile(math.MaxInt32, ""), "")
	for errno, want := range map[unix.Errno]error{unix.EIO: unix.EIO, unix.EBADFD: errGone, unix.EFAULT: errGone, unix.ENOBUFS: unix.ENOBUFS} {
		err := i.wrapError("write", &os.PathError{Err: errno})
		require.ErrorIs(t, err, want)
		require.Equal(t, want == errGone, isFatal(err), errno)
	}
	require.ErrorIs(t, i.wrapError("read", errors.New("not pollable")), errGone)
	require.ErrorIs(t, i.Close(), unix.EBADF)
	_, err := attach(-1, "a%d")
	require.EqualError(t, err, "tun: create an interface: bad file descriptor")
	_, err = attach(-1, "a-name-of-16-byt")
	require.ErrorIs(t, err, unix.EINVAL)
	inNamespace(t, func() {
		i := open(t, "a-name-of-15-by")
		require.NoError(t, enableOffloads(int(i.file.(*os.File).Fd()), 1<<30), "an offload that this kernel does not know")
	})
}

func TestOpenPassesOnFailures(t *testing.T) {
	skip.Long(t, "the kernel takes 30 ms to delete each interface")
	inNamespace(t, func() {}) // skips without privileges
	for in := range lab.Injections(t) {
		require.ErrorIs(t, in.Do(func() error {
			if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
				return err
			}
			i, err := Open("")
			if err != nil {
				return err
			}
			return i.Close()
		}), in.Err(), in.Site)
	}
}
