package sockmeter

import (
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"unsafe"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/cilium/ebpf/rlimit"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/cgroup"
	"github.com/carom-dpr/carom/internal/kerneltypes"
)

// A kernel is the attached counting program.
type kernel struct {
	cells []cell
	ports *[65536]uint16

	mapped [][]byte
	coll   *ebpf.Collection
	link   link.Link
	iter   *link.Iter // nil where sockets cannot be adopted
	noIter error      // the reason
}

// openKernel loads the program and attaches it to the cgroup, by default the
// root. Nothing is counted until the port table has entries.
func openKernel(dir string, arrivals *ebpf.Map, netns uint64) (*kernel, error) {
	if dir == "" {
		var err error
		if dir, err = cgroup.Root(); err != nil {
			return nil, fmt.Errorf("sockmeter: %w", err)
		}
	}
	k := new(kernel)
	if err := k.open(dir, arrivals, netns); err != nil {
		k.close()
		k.unmap()
		// The library's error blames a limit that does not exist since Linux 5.11.
		if errors.Is(err, unix.EPERM) {
			err = unix.EPERM
		}
		return nil, fmt.Errorf("sockmeter: BPF program (needs CAP_BPF, CAP_NET_ADMIN and Linux 5.15): %w", err)
	}
	return k, nil
}

func (k *kernel) open(cgroup string, arrivals *ebpf.Map, netns uint64) error {
	// Before Linux 5.11 maps count as locked memory. If the limit cannot be raised,
	// creating the maps fails.
	_ = rlimit.RemoveMemlock()
	// Without privileges this fails with EPERM. If the library happened to begin with the map
	// of marks, it would blame the kernel's version.
	probe, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.LRUHash, KeySize: 4, ValueSize: 4, MaxEntries: 1})
	if err != nil {
		return err
	}
	probe.Close()
	if err := k.load(arrivals, netns); err != nil {
		return err
	}
	cells, errCells := k.mmap("counters")
	ports, errPorts := k.mmap("ports")
	if err := errors.Join(errCells, errPorts); err != nil {
		return err
	}
	k.cells = unsafe.Slice((*cell)(unsafe.Pointer(unsafe.SliceData(cells))), len(cells)/int(unsafe.Sizeof(cell{})))
	k.ports = (*[65536]uint16)(unsafe.Pointer(unsafe.SliceData(ports)))
	k.link, err = link.AttachCgroup(link.CgroupOptions{
		Path: cgroup, Attach: ebpf.AttachCGroupSockOps, Program: k.coll.Programs["sock_event"],
	})
	if err != nil {
		return fmt.Errorf("attach to %s: %w", cgroup, err)
	}
	if adopt := k.coll.Programs["adopt"]; adopt != nil {
		k.iter, k.noIter = link.AttachIter(link.IterOptions{Program: adopt})
	}
	return nil
}

// load loads the programs. The iterator needs more from the kernel, and is left out if it
// does not load.
func (k *kernel) load(arrivals *ebpf.Map, netns uint64) error {
	spec, err := loadSockmeter()
	if err != nil {
		return err
	}
	if err := spec.Variables["netns_cookie"].Set(netns); err != nil {
		return err
	}
	opts := ebpf.CollectionOptions{Cache: kerneltypes.Cache}
	if arrivals != nil {
		opts.MapReplacements = map[string]*ebpf.Map{"arrivals": arrivals}
		spec.Maps["arrivals"].MaxEntries = arrivals.MaxEntries()
	}
	if k.coll, err = ebpf.NewCollectionWithOptions(spec, opts); err == nil {
		return nil
	}
	k.noIter = err
	delete(spec.Programs, "adopt")
	k.coll, err = ebpf.NewCollectionWithOptions(spec, opts)
	return err
}

// mmap maps the memory of an array.
func (k *kernel) mmap(name string) ([]byte, error) {
	m := k.coll.Maps[name]
	// The size of a value is a multiple of 8 bytes, so there are no gaps between values.
	size := int(m.ValueSize() * m.MaxEntries())
	b, err := unix.Mmap(m.FD(), 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("map %s: %w", name, os.NewSyscallError("mmap", err))
	}
	k.mapped = append(k.mapped, b)
	return b, nil
}

// adopt lets the iterator visit the sockets of the calling thread's network
// namespace, which must be the given one.
func (k *kernel) adopt(netns uint64) error {
	if k.iter == nil {
		return fmt.Errorf("sockmeter: socket iterator (needs Linux 6.12 with BTF): %w", k.noIter)
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := inNetns(netns); err != nil {
		return err
	}
	r, err := k.iter.Open()
	if err != nil {
		return fmt.Errorf("sockmeter: socket iterator: %w", err)
	}
	defer r.Close()
	// The iterator prints nothing, but it runs only while somebody reads.
	_, err = io.Copy(io.Discard, r)
	return err
}

// inNetns returns an error unless the thread is in the network namespace.
func inNetns(want uint64) error {
	d, err := openDiag()
	if err != nil {
		return err
	}
	defer d.close()
	got, err := d.netns()
	if err == nil && got != want {
		err = errors.New("sockmeter: called outside the meter's network namespace")
	}
	return err
}

// close detaches the program. The counters stay mapped.
func (k *kernel) close() error {
	var errs []error
	if k.iter != nil {
		errs = append(errs, k.iter.Close())
	}
	if k.link != nil {
		errs = append(errs, k.link.Close())
	}
	if k.coll != nil {
		k.coll.Close()
	}
	return errors.Join(errs...)
}

// unmap releases the memory. Call it only once.
func (k *kernel) unmap() {
	for _, b := range k.mapped {
		_ = unix.Munmap(b)
	}
}
