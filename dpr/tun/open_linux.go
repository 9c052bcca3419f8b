package tun

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/input/setting"
	"github.com/carom-dpr/carom/internal/linux/vnet"
)

const device = "/dev/net/tun"

// Open creates an interface in the network namespace of the calling thread. It needs CAP_NET_ADMIN there. The name has
// at most 15 bytes, and a %d in it stands for the first free number; the default is "carom%d". The interface is down
// at first, and disappears when it is closed. On an error nothing is left behind.
func Open(name string) (*Interface, error) {
	fd, err := openDevice()
	if err != nil {
		return nil, err
	}
	name, err = attach(fd, cmp.Or(name, "carom%d"))
	if err != nil {
		unix.Close(fd)
		return nil, err
	}
	return newInterface(os.NewFile(uintptr(fd), "tun "+name), name), nil
}

func openDevice() (int, error) {
	fd, err := unix.Open(device, unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		return -1, fmt.Errorf("tun: %s: %w%s", device, err, remedy(err))
	}
	return fd, nil
}

// attach creates the interface, and returns the name that the kernel gave it.
func attach(fd int, name string) (string, error) {
	req, err := unix.NewIfreq(name)
	if err != nil {
		return "", fmt.Errorf("tun: name %q: %w: give one of at most 15 bytes", name, err)
	}
	req.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_VNET_HDR)
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, req); err != nil {
		return "", fmt.Errorf("tun: %s: %w%s", describeCreation(name), err, remedy(err))
	}
	name = req.Name()
	// Without an owner, anybody who may open the device may attach to the interface.
	if err := unix.IoctlSetInt(fd, unix.TUNSETOWNER, unix.Geteuid()); err != nil {
		return "", fmt.Errorf("tun: interface %q: owner: %w", name, err)
	}
	if err := unix.IoctlSetPointerInt(fd, unix.TUNSETVNETHDRSZ, vnet.Len); err != nil {
		return "", fmt.Errorf("tun: interface %q: header size: %w", name, err)
	}
	if err := enableOffloads(fd, unix.TUN_F_USO4|unix.TUN_F_USO6); err != nil { // UDP needs Linux 6.2
		return "", fmt.Errorf("tun: interface %q: offload: %w", name, err)
	}
	return name, nil
}

// enableOffloads turns on the offloads of TCP, and the optional ones if the kernel knows them.
func enableOffloads(fd, optional int) error {
	// The flags are passed directly, not through a pointer.
	const tcp = unix.TUN_F_CSUM | unix.TUN_F_TSO4 | unix.TUN_F_TSO6 | unix.TUN_F_TSO_ECN
	err := unix.IoctlSetInt(fd, unix.TUNSETOFFLOAD, tcp|optional)
	if errors.Is(err, unix.EINVAL) {
		err = unix.IoctlSetInt(fd, unix.TUNSETOFFLOAD, tcp)
	}
	return err
}

// describeCreation describes the action for errors. Until the kernel has numbered the interface,
// its name is a pattern.
func describeCreation(name string) string {
	if strings.Contains(name, "%d") {
		return "create an interface"
	}
	return fmt.Sprintf("create interface %q", name)
}

// remedy returns what to do about an error of the kernel, if known.
func remedy(err error) string {
	switch {
	case errors.Is(err, unix.EPERM):
		return ": " + setting.HowToGet("CAP_NET_ADMIN") + ", and access to " + device + "; a user namespace needs a network of its own"
	case errors.Is(err, unix.EACCES):
		return ": run as root, or give this user the right to open it"
	case errors.Is(err, unix.ENOENT), errors.Is(err, unix.ENODEV):
		return ": " + setting.HowToLoad("tun", "CONFIG_TUN") + "; a container needs the device (Docker: --device=" + device + ")"
	case errors.Is(err, unix.EBUSY):
		return ": another process has this interface, choose another name"
	case errors.Is(err, unix.EINVAL):
		return ": an interface of this name and another kind exists, choose another name"
	}
	return ""
}
