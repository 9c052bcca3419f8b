package tun

import (
	"errors"
	"fmt"
	"io"
	"os"
	"reflect"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/vnet"
)

// fileOf returns the file that a TUN reads, or nil. It knows water's type by name, so that importers need not link
// that package. Any other wrapper may do more than pass the bytes on, so it must not be bypassed.
func fileOf(t io.ReadWriteCloser) *os.File {
	if v := reflect.ValueOf(t); v.Type().String() == "*water.Interface" {
		if field := v.Elem().FieldByName("ReadWriteCloser"); field.IsValid() {
			t, _ = reflect.TypeAssert[io.ReadWriteCloser](field)
		}
	}
	file, _ := t.(*os.File)
	return file
}

// adopt turns the offloads of a TUN on. If the error matches errors.ErrUnsupported, nothing has changed.
//
// The kernel adds a virtio_net_hdr only for a descriptor that has asked for it when it attached, and it lets only one
// attach. So the interface is made persistent for a moment, while a new descriptor takes the place of the old one.
func adopt(t io.ReadWriteCloser) (*Interface, error) {
	unsupported := func(why error) (*Interface, error) { return nil, fmt.Errorf("%w: %w", errors.ErrUnsupported, why) }
	file := fileOf(t)
	if file == nil {
		return unsupported(fmt.Errorf("%T is neither an *os.File nor of package water", t))
	}
	if _, err := file.Stat(); err != nil {
		return nil, fmt.Errorf("tun: the TUN to adopt must be open: %w", err)
	}
	about, _ := unix.NewIfreq("") // it fails only for a long name
	if err := control(file, func(fd int) error { return unix.IoctlIfreq(fd, unix.TUNGETIFF, about) }); err != nil {
		return unsupported(err)
	}
	name, flags := about.Name(), about.Uint16()
	switch {
	case flags&unix.IFF_TUN == 0:
		return nil, fmt.Errorf("tun: %s is a TAP: open a TUN", name)
	case flags&unix.IFF_VNET_HDR != 0: // it was adopted before, or its owner has asked for offloads
		if err := control(file, checkAdopted); err != nil {
			return nil, fmt.Errorf("tun: %s: %w", name, err)
		}
		return newInterface(file, name), nil
	case flags&(unix.IFF_MULTI_QUEUE|unix.IFF_PERSIST) != 0: // offloads would surprise its other users
		return unsupported(fmt.Errorf("%s is persistent, or has several queues", name))
	}
	fd, err := openDevice()
	if err != nil {
		return unsupported(err)
	}
	isInUse := false
	defer func() {
		if !isInUse {
			unix.Close(fd)
		}
	}()
	if _, err := attach(fd, name); !errors.Is(err, unix.EBUSY) {
		return unsupported(fmt.Errorf("%s cannot be opened again in this network namespace: %v", name, err))
	}
	if err := control(file, func(fd int) error { return unix.IoctlSetInt(fd, unix.TUNSETPERSIST, 1) }); err != nil {
		return unsupported(err)
	}
	file.Close()
	if err := reattach(fd, name); err != nil {
		return nil, err
	}
	// The owner's pointer leads to the new descriptor from now on, so that its Close still ends the interface.
	*file, isInUse = *os.NewFile(uintptr(fd), file.Name()), true
	return newInterface(file, name), nil
}

// checkAdopted returns an error unless a descriptor with IFF_VNET_HDR is as adopt would have made it.
func checkAdopted(fd int) error {
	mode, _ := unix.FcntlInt(uintptr(fd), unix.F_GETFL, 0) // neither call fails for an open TUN
	size, _ := unix.IoctlGetUint32(fd, unix.TUNGETVNETHDRSZ)
	if mode&unix.O_NONBLOCK == 0 || size != vnet.Len {
		return errors.New("its descriptor blocks, or has a header of another size: open the TUN without IFF_VNET_HDR")
	}
	return nil
}

// reattach attaches to a persistent interface, and ends its persistence. If it cannot, it makes the interface anew.
func reattach(fd int, name string) error {
	// water's descriptor is inherited by child processes, and those that are starting have all descriptors for a moment.
	for pause := time.Millisecond; pause < 200*time.Millisecond; pause *= 2 {
		if _, err := attach(fd, name); err == nil {
			return unix.IoctlSetInt(fd, unix.TUNSETPERSIST, 0)
		}
		time.Sleep(pause)
	}
	if err := netlink.LinkDel(&netlink.Tuntap{LinkAttrs: netlink.LinkAttrs{Name: name}}); err != nil {
		return fmt.Errorf("tun: cannot attach to %s again, nor delete it: %w", name, err)
	}
	_, err := attach(fd, name)
	return err
}

// control calls f with a file's descriptor, which stays non-blocking.
func control(file *os.File, f func(fd int) error) (err error) {
	conn, failed := file.SyscallConn()
	if failed == nil {
		failed = conn.Control(func(fd uintptr) { err = f(int(fd)) })
	}
	return errors.Join(failed, err)
}
