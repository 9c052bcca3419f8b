package bpf

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"unsafe"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// OnCountChange makes Run call f once, when a flow that this host serves next begins or ends. Nil withdraws that. It costs
// two stores to memory.
func (n *Datapath) OnCountChange(f func()) {
	var listening uint32
	if f != nil {
		n.onCountChange.Store(&f)
		listening = 1
	}
	atomic.StoreUint32(&n.progs.nat.summary.Notify, listening)
}

// A loadEvents is a BPF ring buffer whose records say nothing. Go's poller waits for it: the library's reader blocks in
// a system call, which would wake the scheduler's monitor thread with each ring.
type loadEvents struct {
	file  *os.File
	pages [2][]byte // begin with the positions of the consumer and of the producer
}

func openLoadEvents(m *ebpf.Map) (_ *loadEvents, err error) {
	fd, err := unix.FcntlInt(uintptr(m.FD()), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("fcntl", err)
	}
	err = unix.SetNonblock(fd, true)
	d, size := &loadEvents{file: os.NewFile(uintptr(fd), "doorbell")}, os.Getpagesize()
	for i, access := range [...]int{unix.PROT_READ | unix.PROT_WRITE, unix.PROT_READ} {
		if err == nil {
			d.pages[i], err = unix.Mmap(fd, int64(i*size), size, access, unix.MAP_SHARED)
		}
	}
	if err != nil {
		d.close()
		return nil, err
	}
	return d, nil
}

// watch calls f after each ring, until ctx is done. Then it closes the doorbell.
func (d *loadEvents) watch(ctx context.Context, f func()) error {
	defer d.close()
	defer context.AfterFunc(ctx, func() { d.file.Close() })()
	raw, err := d.file.SyscallConn()
	for err == nil {
		if err = raw.Read(d.discardRecords); err == nil {
			f()
		}
	}
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// discardRecords empties the ring, and reports whether it had records.
func (d *loadEvents) discardRecords(uintptr) bool {
	consumer, producer := (*uintptr)(unsafe.Pointer(&d.pages[0][0])), (*uintptr)(unsafe.Pointer(&d.pages[1][0]))
	end := atomic.LoadUintptr(producer)
	return atomic.SwapUintptr(consumer, end) != end
}

func (d *loadEvents) close() {
	d.file.Close()
	for _, page := range d.pages {
		if page != nil {
			_ = unix.Munmap(page) // it fails only for a bad address
		}
	}
}

// watchLoad carries out OnCountChange until ctx is done.
func (n *Datapath) watchLoad(ctx context.Context) error {
	n.mu.Lock()
	events, err := (*loadEvents)(nil), error(os.ErrClosed)
	if !n.closed {
		events, err = openLoadEvents(n.progs.objects.LoadEvents)
	}
	n.mu.Unlock()
	if err == nil {
		err = events.watch(ctx, func() {
			if f := n.onCountChange.Load(); f != nil {
				(*f)()
			}
		})
	}
	if err != nil && !errors.Is(err, os.ErrClosed) {
		return fmt.Errorf("bpf: waiting for changes of load: %w", err)
	}
	return nil
}
