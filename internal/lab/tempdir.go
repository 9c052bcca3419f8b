//go:build linux

package lab

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// TempDir creates a folder that is removed with the lab.
func (l *Lab) TempDir() (string, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	dir, err := os.MkdirTemp("", l.name+"-")
	if err == nil {
		l.dirs = append(l.dirs, dir)
	}
	return dir, err
}

// BPFDir is like [Lab.TempDir], but the folder is a BPF file system.
func (l *Lab) BPFDir() (string, error) {
	dir, err := l.TempDir()
	if err != nil {
		return "", err
	}
	return dir, MountBPF(dir)
}

// MountBPF mounts a new BPF file system on a folder.
func MountBPF(dir string) error {
	if err := unix.Mount("bpf", dir, "bpf", 0, ""); err != nil {
		return fmt.Errorf("lab: mount a BPF file system on %s: %w", dir, err)
	}
	return nil
}

// unmountAndRemove removes a file or folder, and whatever is mounted on it. It is not an error if the path
// is gone, since two processes may clean up after the same dead one.
func unmountAndRemove(path string) error {
	err := unix.Unmount(path, unix.MNT_DETACH|unix.UMOUNT_NOFOLLOW)
	if err != nil && !errors.Is(err, unix.EINVAL) && !errors.Is(err, unix.ENOENT) {
		return fmt.Errorf("lab: unmount %s: %w", path, err)
	}
	return os.RemoveAll(path)
}
