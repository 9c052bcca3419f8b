//go:build linux

package lab

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strconv"

	"golang.org/x/sys/unix"
)

const (
	// namespaceDir is where iproute2 and package netns keep named namespaces.
	namespaceDir = "/run/netns"
	// namePrefix begins the names of labs. The process's ID follows, so that labs
	// of dead processes can be recognized.
	namePrefix = "carom-"
)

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
