package hostnet

import (
	"errors"
	"fmt"
	"os"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"
)

// Probe tests whether this host has what the package needs, without changing anything. It
// returns nil, or an error with a line for each thing that is missing: what failed, and
// what does not work without it.
func Probe() error {
	var errs []error
	for _, p := range []struct {
		capability string
		try        func() error
		without    string
	}{
		{"BPF program for tc (CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN, Linux 5.10)", probeProgram,
			"nothing can be captured, or served for peers"},
		{"routing rules and addresses (CAP_NET_ADMIN)", probeAdmin,
			"nothing can be captured, or served for peers"},
		{"TUN interfaces (/dev/net/tun)", func() error { return probeTUN("/dev/net/tun") },
			"there is no way to the engine"},
	} {
		if err := p.try(); err != nil {
			errs = append(errs, fmt.Errorf("hostnet: %s: %w; without it %s", p.capability, err, p.without))
		}
	}
	return errors.Join(errs...)
}

func probeProgram() error {
	d, err := openDatapath(settings{synRate: defaultSYNRate, maxFlows: 1})
	if err != nil {
		return err
	}
	defer d.close()
	// The interface does not exist. A kernel with TCX reports that, without side effects.
	// Kernels without TCX have clsact.
	_, err = link.AttachTCX(link.TCXOptions{
		Interface: 1<<31 - 1, Program: d.objects.Ingress, Attach: ebpf.AttachTCXIngress,
	})
	return ignore(err, unix.ENODEV, ebpf.ErrNotSupported)
}

func probeAdmin() error {
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var data [2]unix.CapUserData
	if err := unix.Capget(&header, &data[0]); err != nil {
		return err
	}
	if data[0].Effective&(1<<unix.CAP_NET_ADMIN) == 0 {
		return unix.EPERM
	}
	return nil
}

func probeTUN(device string) error {
	f, err := os.OpenFile(device, os.O_RDWR, 0)
	switch {
	case err == nil:
		return f.Close()
	case errors.Is(err, os.ErrPermission):
		return fmt.Errorf("%w: run as root, or give this user the right to open it", err)
	}
	return fmt.Errorf("%w: load the kernel's module (modprobe tun), or give the container the device", err)
}
