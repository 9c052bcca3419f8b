package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/cgroup"
)

// A router attaches programs to the root of the control groups, and all hosts of the lab share one
// kernel. So every socket would pay for every router, even in the world without carom that is the
// baseline. To prevent that, each host has a control group that its processes see as the root.

// newCgroup creates a control group inside that of this process, and returns its folder.
func newCgroup() (string, error) {
	root, err := cgroup.Root()
	if err != nil {
		return "", err
	}
	groups, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", err
	}
	_, own, _ := strings.Cut("\n"+string(groups), "\n0::")
	own, _, _ = strings.Cut(own, "\n")
	dir, err := os.MkdirTemp(filepath.Join(root, own), "carom-bench-")
	if err != nil {
		return "", fmt.Errorf("the lab needs a control group for each host: %w", err)
	}
	return dir, nil
}

// confine makes a command start in a control group, with its own view of control groups and mounts.
func confine(cmd *exec.Cmd, group *os.File) {
	cmd.SysProcAttr = &unix.SysProcAttr{UseCgroupFD: true, CgroupFD: int(group.Fd()), Unshareflags: unix.CLONE_NEWCGROUP | unix.CLONE_NEWNS}
}

// mountAsRoot is called by a confined process. After that, cgroup.Root returns its group.
func mountAsRoot(group string) error {
	return os.NewSyscallError("mount cgroup2", unix.Mount("none", group, "cgroup2", 0, ""))
}
