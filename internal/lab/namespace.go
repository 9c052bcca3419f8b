//go:build linux

package lab

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"sync"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/features"
	"github.com/cilium/ebpf/rlimit"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

const (
	// namespaceDir is where iproute2 and package netns keep named namespaces.
	namespaceDir = "/run/netns"
	// namePrefix begins the names of labs. The process's ID follows, so that labs
	// of dead processes can be recognized.
	namePrefix = "carom-"
)

// Available reports whether this process can create labs: it returns nil, or an error that
// says what is missing. The first call creates a namespace to find out.
func Available() error { return available() }

var available = sync.OnceValue(func() error {
	err := inNamespace(netns.None(), func() error {
		ns, err := netns.New()
		if err != nil {
			return fmt.Errorf("lab: new network namespace (needs CAP_SYS_ADMIN): %w", err)
		}
		defer ns.Close()
		attrs := netlink.NewLinkAttrs()
		attrs.Name = "probe0"
		if err := netlink.LinkAdd(&netlink.Veth{LinkAttrs: attrs, PeerName: "probe1"}); err != nil {
			return fmt.Errorf("lab: veth (needs CAP_NET_ADMIN and the veth module): %w", err)
		}
		return nil
	})
	if err != nil {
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

// Require makes a test a long one, since hosts in a lab run by the real clock. It also skips the test if labs cannot be
// created, or if this machine gives their hosts no TUN or no BPF.
func Require(t skip.TB) {
	t.Helper()
	skip.RealClock(t)
	RequireKernel(t)
}

// RequireKernel skips a test if the kernel, or this process's privileges, do not suffice for a lab with routers.
// Unlike [Require], it does not make the test a long one.
func RequireKernel(t skip.TB) {
	t.Helper()
	skip.Missing(t, Available())
	skip.Missing(t, probeDevices())
}

var probeDevices = sync.OnceValue(func() error {
	tun, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("lab: TUN interfaces: %w", err)
	}
	tun.Close()
	_ = rlimit.RemoveMemlock() // before Linux 5.11 programs count as locked memory
	if err := features.HaveProgramType(ebpf.SchedCLS); err != nil {
		return fmt.Errorf("lab: BPF programs for tc (need CAP_BPF outside of user namespaces): %w", err)
	}
	return nil
})

// leftoverName matches the names of namespaces and temporary folders of labs, and captures the process's ID.
var leftoverName = regexp.MustCompile(`^` + namePrefix + `(\d+)\.\d+-`)

// removeLeftovers removes the namespaces and temporary folders of labs whose process has died. It ignores
// errors: leftovers do no harm, since their names differ.
func removeLeftovers() {
	for _, dir := range []string{namespaceDir, os.TempDir()} {
		entries, _ := os.ReadDir(dir)
		for _, e := range entries {
			match := leftoverName.FindStringSubmatch(e.Name())
			if match == nil {
				continue
			}
			if pid, err := strconv.Atoi(match[1]); err == nil && unix.Kill(pid, 0) == unix.ESRCH {
				_ = unmountAndRemove(filepath.Join(dir, e.Name()))
			}
		}
	}
}

// mountNamespaceDir makes the directory of names a mount, as iproute2 does before it creates its
// first name, and under the same lock. If that happened later, the new mount would cover
// existing names, which are mounts themselves, and they could not be removed.
func mountNamespaceDir() error {
	if err := os.MkdirAll(namespaceDir, 0o755); err != nil {
		return err
	}
	dir, err := os.Open(namespaceDir)
	if err != nil {
		return err
	}
	defer dir.Close() // releases the lock
	if err := unix.Flock(int(dir.Fd()), unix.LOCK_EX); err != nil {
		return err
	}
	share := func() error { return unix.Mount("", namespaceDir, "none", unix.MS_SHARED|unix.MS_REC, "") }
	if err := share(); err != unix.EINVAL {
		return err
	}
	return errors.Join(unix.Mount(namespaceDir, namespaceDir, "none", unix.MS_BIND|unix.MS_REC, ""), share())
}

// removeNamespace removes a namespace's name, even if the file was created but nothing was
// mounted on it.
func removeNamespace(name string) error { return unmountAndRemove(filepath.Join(namespaceDir, name)) }
