//go:build linux

package lab

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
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
	// autoPrefix begins the default names of labs. The process's ID follows, so that labs
	// of dead processes can be recognized.
	autoPrefix = "carom-"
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
	name := fmt.Sprintf("%s%d.0-probe", autoPrefix, os.Getpid())
	ns, err := newNamespace(name)
	if err != nil {
		return errors.Join(fmt.Errorf("lab: namespace %s: %w", name, err), removeNamespace(name))
	}
	return errors.Join(ns.Close(), removeNamespace(name))
})

// Require skips a test if labs cannot be created, or if this machine gives their hosts no TUN or no BPF.
func Require(t skip.TB) {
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

// Cleanup removes the namespaces of a lab with this name that a killed process, or one with
// Keep set, left behind. Do not call it while the lab is in use.
func Cleanup(name string) error {
	return removeIf(func(ns string) bool { return strings.HasPrefix(ns, name+"-") })
}

// cleanupDead removes labs with a default name whose process has died.
func cleanupDead() error {
	return removeIf(func(ns string) bool {
		rest, ok := strings.CutPrefix(ns, autoPrefix)
		digits, _, dot := strings.Cut(rest, ".")
		pid, err := strconv.Atoi(digits)
		return ok && dot && err == nil && unix.Kill(pid, 0) == unix.ESRCH
	})
}

func removeIf(match func(name string) bool) error {
	entries, err := os.ReadDir(namespaceDir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("lab: clean up: %w", err)
	}
	var errs []error
	for _, e := range entries {
		if match(e.Name()) {
			errs = append(errs, removeNamespace(e.Name()))
		}
	}
	return errors.Join(errs...)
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
// mounted on it. It is not an error if the name is gone, since two processes may clean up
// after the same dead one.
func removeNamespace(name string) error {
	path := filepath.Join(namespaceDir, name)
	err := unix.Unmount(path, unix.MNT_DETACH)
	if err != nil && err != unix.EINVAL && err != unix.ENOENT {
		return fmt.Errorf("lab: unmount %s: %w", path, err)
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("lab: %w", err)
	}
	return nil
}
