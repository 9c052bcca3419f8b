package tun

import (
	"errors"
	"fmt"
	"io"
	"os"
	"reflect"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/vnet"
)

// A descriptor is a TUN that lets the kernel be asked about it: an *os.File, or a type that embeds one.
type descriptor interface {
	io.Closer
	syscall.Conn
}

// descriptorOf returns the descriptor of a TUN, or nil. water keeps it in a field; that type is known by name, so that
// importers need not link the package.
func descriptorOf(t io.ReadWriteCloser) descriptor {
	if v := reflect.ValueOf(t); v.Type().String() == "*water.Interface" {
		if field := v.Elem().FieldByName("ReadWriteCloser"); field.IsValid() {
			t, _ = reflect.TypeAssert[io.ReadWriteCloser](field)
		}
	}
	d, _ := t.(descriptor)
	return d
}

// askKernel returns the name and the flags of a TUN's interface.
func askKernel(t io.ReadWriteCloser) (name string, flags uint16, err error) {
	d := descriptorOf(t)
	if d == nil {
		return "", 0, fmt.Errorf("%T has no method SyscallConn", t)
	}
	if isClosed(d) {
		return "", 0, os.ErrClosed
	}
	about, _ := unix.NewIfreq("") // it fails only for a long name
	err = control(d, func(fd int) error { return unix.IoctlIfreq(fd, unix.TUNGETIFF, about) })
	return about.Name(), about.Uint16(), err
}

// hasPacketInfo reports whether a TUN is known to lack IFF_NO_PI. TUNGETIFF uses that bit for IFF_NOFILTER, too.
func hasPacketInfo(name string) bool {
	link, _ := netlink.LinkByName(name)
	t, isTUN := link.(*netlink.Tuntap)
	return isTUN && t.Flags&netlink.TUNTAP_NO_PI == 0
}

// adopt turns the offloads of a TUN on. If the error matches errors.ErrUnsupported, nothing has changed.
//
// The kernel adds a virtio_net_hdr only for a descriptor that has asked for it when it attached, and it lets only one
// attach. So the interface is made persistent for a moment, while a new descriptor takes the place of the old one.
func adopt(t io.ReadWriteCloser) (*Interface, error) {
	unsupported := func(why error) (*Interface, error) { return nil, fmt.Errorf("%w: %w", errors.ErrUnsupported, why) }
	name, flags, err := askKernel(t)
	d := descriptorOf(t)
	file, isFile := d.(*os.File)
	switch {
	case errors.Is(err, os.ErrClosed):
		return nil, fmt.Errorf("tun: the TUN to adopt must be open: %w", err)
	case err != nil:
		return unsupported(err)
	case flags&unix.IFF_TUN == 0:
		return nil, fmt.Errorf("tun: %s is a TAP: open a TUN", name)
	case hasPacketInfo(name):
		return nil, fmt.Errorf("tun: %s puts packet information before its packets: open it with IFF_NO_PI", name)
	case flags&unix.IFF_VNET_HDR != 0: // it was adopted before, or its owner has asked for offloads
		if err := control(d, checkAdopted); err != nil {
			return nil, fmt.Errorf("tun: %s: %w", name, err)
		}
		return newInterface(d, name), nil
	case !isFile:
		return unsupported(fmt.Errorf("the descriptor in a %T cannot be replaced: give the *os.File itself", t))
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
func control(file descriptor, f func(fd int) error) (err error) {
	conn, failed := file.SyscallConn()
	if failed == nil {
		failed = conn.Control(func(fd uintptr) { err = f(int(fd)) })
	}
	return errors.Join(failed, err)
}

func isClosed(d descriptor) bool { return control(d, func(int) error { return nil }) != nil }
