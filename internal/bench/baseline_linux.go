package main

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
)

// The baseline is another build of this program. Its routers run in worlds of their own, so that two versions
// of carom are measured side by side. It must understand a routerRole.

// These forwarders are compared with the baseline: with BPF, and in user space.
var (
	caromWorlds = []string{carom, caromLocal, caromRouted, caromBack}
	userWorlds  = []string{userRouter{Way: dpr.L2}.name(), userRouter{}.name()}
)

// baselineOf returns the name of the world that differs from the named one only in its routers' build.
func baselineOf(name string) string { return "baseline " + name }

// baselineDuels returns the targets that nothing is more than a tenth worse than with the baseline.
func baselineDuels(worlds []string) (list []comparison) {
	for _, name := range worlds {
		old := baselineOf(name)
		list = append(list,
			comparison{"upload", rowUpload, name, old, 0.9, false},
			comparison{"download", rowDownload, name, old, 0.9, false},
			comparison{"udp", rowUDP, name, old, 0.9, false},
			comparison{"http", rowHTTP, name, old, 0.9, false},
			comparison{"conn", rowHTTPConn, name, old, 0.9, false},
			comparison{"upload1g", rowUploadCPU, name, old, 1.1, true},
			comparison{"download1g", rowDownloadCPU, name, old, 1.1, true},
			comparison{"latency", rowP50, name, old, 1.1, true},
		)
	}
	return list
}

// Old routers, such as those of 1117f34, attach programs to the root of the control groups. All hosts of the
// lab share one kernel, so the sockets of every other world would pay for them too. To prevent that, each
// host of the baseline has a control group, which its router mounts as the root.

// newCgroup creates a control group inside that of this process, and returns its folder.
func newCgroup() (string, error) {
	groups, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", err
	}
	_, own, _ := strings.Cut("\n"+string(groups), "\n0::")
	own, _, _ = strings.Cut(own, "\n")
	for _, root := range []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified"} {
		var fs unix.Statfs_t
		if unix.Statfs(root, &fs) == nil && fs.Type == unix.CGROUP2_SUPER_MAGIC {
			return os.MkdirTemp(filepath.Join(root, own), "carom-bench-")
		}
	}
	return "", errors.New("the baseline needs cgroup v2 in /sys/fs/cgroup")
}

// confine makes a command start in a control group, with its own view of control groups and mounts.
func confine(cmd *exec.Cmd, group *os.File) {
	cmd.SysProcAttr = &unix.SysProcAttr{UseCgroupFD: true, CgroupFD: int(group.Fd()), Unshareflags: unix.CLONE_NEWCGROUP | unix.CLONE_NEWNS}
}
