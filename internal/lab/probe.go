//go:build linux

package lab

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/features"
	"github.com/google/nftables"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// Available reports whether this process can create labs: it returns nil, or an error that
// says what is missing. The first call creates a namespace to find out.
func Available() error { return available() }

var available = sync.OnceValue(func() error {
	if err := probeLink(func(netlink.Link) netlink.Link { return &netlink.Bridge{Name: "probe2"} }); err != nil {
		return err
	}
	// A named namespace is a mount, which needs another capability.
	name := fmt.Sprintf("%s%d.0-probe", namePrefix, os.Getpid())
	ns, err := newNamespace(name)
	if err != nil {
		return errors.Join(fmt.Errorf("lab: namespace %s: %w", name, err), removeNamespace(name))
	}
	return errors.Join(ns.Close(), removeNamespace(name))
})

// Require makes a test a long one, since hosts in a lab run by the real clock. It also skips the test like
// [RequireKernel], with [IPv6] and [NFTables].
func Require(t skip.TB) {
	t.Helper()
	skip.RealClock(t)
	RequireKernel(t, IPv6, NFTables)
}

// RequireKernel skips a test if the kernel, or this process's privileges, do not suffice for a lab with routers
// and IPv4, or for one of the further needs. Unlike [Require], it does not make the test a long one.
func RequireKernel(t skip.TB, needs ...Need) {
	t.Helper()
	skip.Missing(t, Available())
	skip.Missing(t, probeRouters())
	for _, need := range needs {
		skip.Missing(t, need())
	}
}

// A Need is a feature of the kernel that only some labs use. It returns nil, or an error that says what is missing.
type Need func() error

// IPv6 is needed for hosts with IPv6 addresses. The machine's own sysctls may turn it off, since labs have their own.
var IPv6 Need = sync.OnceValue(func() error {
	if err := probeSocket(unix.AF_INET6, unix.SOCK_DGRAM); err != nil {
		return fmt.Errorf("lab: IPv6: %w", err)
	}
	return nil
})

// BPF is needed for the programs of the BPF datapath. The probe does not load those, since a refusal must fail a test.
var BPF Need = sync.OnceValue(func() error {
	if !skip.HasLinux(6, 1) {
		return errors.New("lab: the BPF datapath needs Linux 6.1")
	}
	if _, err := os.Stat("/sys/kernel/btf/vmlinux"); err != nil {
		return fmt.Errorf("lab: the BPF datapath needs CONFIG_DEBUG_INFO_BTF: %w", err)
	}
	jit, _ := os.ReadFile("/proc/sys/net/core/bpf_jit_enable") // only the first network namespace has this file
	if strings.TrimSpace(string(jit)) == "0" {
		return errors.New("lab: the BPF datapath needs net.core.bpf_jit_enable=1")
	}
	return nil
})

// NFTables is needed for firewalls, source filters, containers, and the datapath in user space.
var NFTables Need = sync.OnceValue(func() error {
	if _, err := new(nftables.Conn).ListTables(); err != nil {
		return fmt.Errorf("lab: nftables (needs the nf_tables module): %w", err)
	}
	return nil
})

// Macvlan is needed for interfaces of that kind.
var Macvlan Need = sync.OnceValue(func() error {
	return probeLink(func(veth netlink.Link) netlink.Link {
		return &netlink.Macvlan{Name: "probe2", ParentIndex: veth.Attrs().Index}
	})
})

// probeLink adds a pair of veths to a new namespace, and then the interface that next returns.
func probeLink(next func(veth netlink.Link) netlink.Link) error {
	return inNamespace(netns.None(), func() error {
		ns, err := netns.New()
		if err != nil {
			return fmt.Errorf("lab: new network namespace (needs CAP_SYS_ADMIN): %w", err)
		}
		defer ns.Close()
		veth := &netlink.Veth{Name: "probe0", PeerName: "probe1"}
		if err := netlink.LinkAdd(veth); err != nil {
			return fmt.Errorf("lab: veth (needs CAP_NET_ADMIN and the veth module): %w", err)
		}
		link := next(veth)
		if err := netlink.LinkAdd(link); err != nil {
			return fmt.Errorf("lab: %s (needs the %[1]s module): %w", link.Type(), err)
		}
		return nil
	})
}

var probeRouters = sync.OnceValue(func() error {
	tun, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("lab: TUN interfaces: %w", err)
	}
	tun.Close()
	if err := probeSocket(unix.AF_PACKET, unix.SOCK_RAW); err != nil {
		return fmt.Errorf("lab: packet sockets (need CAP_NET_RAW and the af_packet module): %w", err)
	}
	if _, err := netlink.SocketDiagTCP(unix.AF_INET); err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
		return fmt.Errorf("lab: listing sockets (needs the tcp_diag module): %w", err)
	}
	if err := features.HaveProgramType(ebpf.SchedCLS); err != nil {
		return fmt.Errorf("lab: BPF programs for tc (need CAP_BPF outside of user namespaces): %w", err)
	}
	return nil
})

func probeSocket(family, kind int) error {
	fd, err := unix.Socket(family, kind|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	return unix.Close(fd)
}
