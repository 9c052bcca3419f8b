package field

import (
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// boot starts systemd in a folder with a Debian system: $1, with its processes in the control group $2.
// Its mounts are private. systemd-sysctl would change settings that all hosts of a test share.
const boot = `set -e
mkdir "$2"
echo $$ >"$2/cgroup.procs"
exec unshare --mount --pid --uts --ipc --fork --kill-child sh -ec '
	mount --bind "$1" "$1"
	cd "$1"
	mount -t proc proc proc
	mount -t sysfs sysfs sys
	mount -t cgroup2 cgroup2 sys/fs/cgroup
	mount -t bpf -o mode=700 bpf sys/fs/bpf
	mount -t tmpfs -o mode=755 tmpfs run
	mount -t tmpfs -o mode=755 tmpfs dev
	mkdir -p dev/net run/systemd/system
	mknod -m 666 dev/null c 1 3
	mknod -m 666 dev/zero c 1 5
	mknod -m 666 dev/random c 1 8
	mknod -m 666 dev/urandom c 1 9
	mknod -m 666 dev/net/tun c 10 200
	ln -s /dev/null run/systemd/system/systemd-sysctl.service
	pivot_root . mnt
	exec env -i PATH=/usr/sbin:/usr/bin container=other chroot . sh -c "umount -l /mnt; exec /lib/systemd/systemd"
' sh "$1"`

// A debian is a host with its own Debian, where systemd runs.
type debian struct {
	*host
	root string
	init string // systemd's process
}

func (h *host) boot(root string) *debian {
	mounts, err := exec.Command("findmnt", "--types=cgroup2", "--first-only", "--noheadings", "--output=target").Output()
	require.NoError(h.t, err, "systemd needs cgroup v2")
	group := filepath.Join(strings.TrimSpace(string(mounts)), fmt.Sprint("carom-package-", os.Getpid()))
	cmd := exec.Command("sh", "-c", boot, "sh", root, group)
	cmd.Stderr = os.Stderr
	require.NoError(h.t, h.Start(cmd))
	h.t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
		require.Eventually(h.t, func() bool { return removeGroup(group) == nil }, waitLimit, 10*time.Millisecond, "all of its processes end")
	})
	d := &debian{host: h, root: root}
	require.Eventually(h.t, func() bool {
		child, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", cmd.Process.Pid))
		d.init = strings.TrimSpace(string(child))
		if err != nil || d.init == "" {
			return false
		}
		state, _ := d.try("systemctl", "is-system-running")
		return state == "running\n"
	}, waitLimit, 50*time.Millisecond, "systemd runs, and all of its units have started")
	return d
}

// removeGroup removes a control group with those in it.
func removeGroup(group string) error {
	inner, err := os.ReadDir(group)
	for _, e := range inner {
		if e.IsDir() && err == nil {
			err = removeGroup(filepath.Join(group, e.Name()))
		}
	}
	if err != nil {
		return err
	}
	return os.Remove(group)
}

func (d *debian) try(command ...string) (string, error) {
	enter := []string{"--target", d.init, "--all", "--root", "--wdns=/", "env", "-i", "PATH=/usr/sbin:/usr/bin", "DEBIAN_FRONTEND=noninteractive"}
	out, err := exec.Command("nsenter", append(enter, command...)...).CombinedOutput()
	return string(out), err
}

// do runs a command in the Debian system as root, and returns what it prints.
func (d *debian) do(command ...string) string {
	d.t.Helper()
	out, err := d.try(command...)
	require.NoError(d.t, err, "%s: %s", command, out)
	return out
}

// install installs a package of the folder.
func (d *debian) install(file string) {
	d.t.Helper()
	deb, err := os.ReadFile(file)
	require.NoError(d.t, err)
	require.NoError(d.t, os.WriteFile(filepath.Join(d.root, "carom.deb"), deb, 0o600))
	d.do("dpkg", "--install", "/carom.deb")
	require.NoError(d.t, os.Remove(filepath.Join(d.root, "carom.deb")))
}

// files lists the system's files, except the records of dpkg and systemd.
func (d *debian) files() (all []string) {
	d.t.Helper()
	require.NoError(d.t, filepath.WalkDir(d.root, func(path string, e fs.DirEntry, err error) error {
		switch strings.TrimPrefix(path, d.root) {
		case "/var/lib/dpkg", "/var/lib/systemd", "/var/log", "/var/cache", "/tmp", "/var/tmp":
			return fs.SkipDir
		}
		all = append(all, path)
		return err
	}))
	users, err := os.ReadFile(filepath.Join(d.root, "etc/passwd"))
	require.NoError(d.t, err)
	return append(all, string(users), d.do("find", "/sys/fs/bpf", "-printf", "%p %m\\n"), d.describeLinksAndRules())
}

// The test installs the Debian package, configures it with three lines, upgrades it while a hundred connections
// are open, and removes it. CAROM_DEBIAN is a folder with a minimal Debian with systemd, root, and two versions
// of the package, 1.deb and 2.deb.
func TestPackage(t *testing.T) {
	lab.Require(t)
	folder := skip.Unset(t, "CAROM_DEBIAN", ".ci/run -all makes the packages, and runs this test")
	logtest.Expect(t, logtest.Outage) // the router is killed, and purged with open connections
	s := newLAN(t, "a", "b")
	s.useDefaultTables()
	b := s.hosts[1]
	b.config["services"] = "[{name: web, port: 80}]"
	delete(b.config, "period")
	b.startRouter()
	d := s.hosts[0].boot(filepath.Join(folder, "root"))
	before := d.files()

	d.install(filepath.Join(folder, "1.deb"))
	require.Empty(t, d.do("sh", "-c", "systemd-analyze verify --man=no /lib/systemd/system/carom*.service"))
	require.NoError(t, os.WriteFile(filepath.Join(d.root, "etc/carom/carom.yaml"),
		fmt.Appendf(nil, "datapath: bpf\naddr: %v\nservices: [{name: web, port: 80}]\nkeys: %s\n", d.Addr4(), b.config["keys"]), 0o644))
	d.do("systemctl", "start", "carom-guard", "carom")
	d.awaitPeers(1)
	d.awaitMetric(`carom_peer_path_ok{peer="b",service="web"}`, 1)
	d.do("systemctl", "reload", "carom")
	d.awaitMetric(`carom_config_reloads_total{result="success"}`, 2)

	redirected := s.countRedirects(d.host, 100, s.hold)
	require.True(t, 0 < redirected && redirected < 100, "both hosts serve some")
	first := d.do("carom", "version")

	// A configuration that the new router would refuse leaves the old one running.
	d.do("sh", "-c", "echo 'unknown: 1' >>/etc/carom/carom.yaml")
	router := d.do("systemctl", "show", "--property=MainPID", "carom")
	d.install(filepath.Join(folder, "1.deb"))
	require.Equal(t, router, d.do("systemctl", "show", "--property=MainPID", "carom"))
	d.do("sed", "-i", "/^unknown:/d", "/etc/carom/carom.yaml")

	// So does one with which the new router would end the connections.
	d.do("sed", "-i", "s/^datapath: bpf/datapath: userspace/", "/etc/carom/carom.yaml")
	d.install(filepath.Join(folder, "1.deb"))
	require.Equal(t, router, d.do("systemctl", "show", "--property=MainPID", "carom"))
	d.do("sed", "-i", "s/^datapath: userspace/datapath: bpf/", "/etc/carom/carom.yaml")

	upgraded := make(chan struct{})
	asked := make(chan error)
	go func() { asked <- exchangeUntil(upgraded, s.held) }()
	d.install(filepath.Join(folder, "2.deb"))
	d.awaitPeers(1)
	close(upgraded)
	require.NoError(t, <-asked)
	second := strings.TrimSpace(d.do("carom", "version"))
	require.NotEqual(t, strings.TrimSpace(first), second)
	d.awaitMetric(fmt.Sprintf("carom_build_info{version=%q}", second), 1)

	d.do("systemctl", "kill", "--signal=QUIT", "carom") // it ends with status 2, as after a panic
	require.Eventually(t, func() bool {
		return strings.TrimSpace(d.do("systemctl", "show", "--property=NRestarts", "--value", "carom")) == "1"
	}, waitLimit, 50*time.Millisecond)
	d.awaitPeers(1)

	d.do("dpkg", "--remove", "carom")
	d.install(filepath.Join(folder, "2.deb"))
	require.Equal(t, "enabled\nenabled", strings.TrimSpace(d.do("systemctl", "is-enabled", "carom", "carom-guard")))

	d.do("dpkg", "--purge", "carom")
	require.Equal(t, before, d.files())
}

// exchangeUntil uses all connections again and again, the last time after ended.
func exchangeUntil(ended <-chan struct{}, conns []*connection) error {
	for last := false; !last; {
		select {
		case <-ended:
			last = true
		case <-time.After(20 * time.Millisecond):
		}
		for _, c := range conns {
			if err := c.exchange(); err != nil {
				return err
			}
		}
	}
	return nil
}
