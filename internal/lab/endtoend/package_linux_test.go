package endtoend

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect"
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
	deb := []byte(readFile(d.t, file))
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
	users := readFile(d.t, filepath.Join(d.root, "etc/passwd"))
	return append(all, users, d.do("find", "/sys/fs/bpf", "-printf", "%p %m\\n"), d.describeLinksAndRules())
}

// CAROM_DEBIAN is a folder with a minimal Debian with systemd, root, and two versions of the package, 1.deb and 2.deb.
func TestPackage(t *testing.T) {
	lab.Require(t)
	folder := skip.Unset(t, "CAROM_DEBIAN", ".ci/run packages makes the packages, and runs this test")
	t.Run("command", func(t *testing.T) { testPackagedCommand(t, folder) })
	t.Run("embedder", func(t *testing.T) { testUnitOfEmbedder(t, filepath.Join(folder, "root")) })
}

// testPackagedCommand installs the Debian package, configures it with three lines, upgrades it while a hundred
// connections are open, and removes it.
func testPackagedCommand(t *testing.T, folder string) {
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
	require.Equal(t, "755\n755\n", d.do("stat", "--format=%a", "/usr/share/carom/move/aws", "/usr/share/carom/move/hcloud"))
	require.NoError(t, os.WriteFile(filepath.Join(d.root, "etc/carom/carom.yaml"),
		fmt.Appendf(nil, "addr: %v\nservices: [{name: web, port: 80}]\nkeys: %s\n", d.Addr4(), b.config["keys"]), 0o644))
	require.NotContains(t, d.do("carom", "check"), bpfUnusable, "the unit will make the folder for the pins")
	s.tryUnwritablePin(d)

	d.do("systemctl", "start", "carom-guard", "carom")
	d.awaitPeers(1)
	require.Equal(t, bpf, d.readDatapath())
	require.NotContains(t, d.do("carom", "check"), bpfUnusable)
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
	for _, line := range []string{"datapath: userspace", "cluster: another"} {
		d.do("sh", "-c", "echo '"+line+"' >>/etc/carom/carom.yaml")
		d.install(filepath.Join(folder, "1.deb"))
		require.Equal(t, router, d.do("systemctl", "show", "--property=MainPID", "carom"), line)
		d.do("sed", "-i", "/^"+line+"/d", "/etc/carom/carom.yaml")
	}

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

// readDatapath returns the datapath of the running router.
func (d *debian) readDatapath() string {
	d.t.Helper()
	var cluster inspect.Cluster
	require.NoError(d.t, json.Unmarshal([]byte(d.do("carom", "status", "--json")), &cluster))
	own := slices.IndexFunc(cluster.Hosts, func(h inspect.Host) bool { return h.ID != "b" })
	return cluster.Hosts[own].Datapath
}

// tryUnwritablePin runs the service for a while with a folder for pins that only root can write. Its router then works
// in user space. A check by root must foresee that, or it would warn that a restart changes the datapath.
func (s *site) tryUnwritablePin(d *debian) {
	const note = `(?m)^note: ` + bpfUnusable + `.*the user carom, who cannot write to /sys/fs/bpf`
	d.do("sh", "-c", "echo 'pin: /sys/fs/bpf/other' >>/etc/carom/carom.yaml")
	require.Regexp(s.t, note, d.do("carom", "check"))
	d.do("systemctl", "start", "carom")
	d.awaitPeers(1)
	require.Equal(s.t, userspace, d.readDatapath())
	d.awaitMetric(`carom_peer_path_ok{peer="b",service="web"}`, 1)
	require.Positive(s.t, s.countRedirects(d.host, 20, s.hold))

	checked := d.do("carom", "check")
	require.Regexp(s.t, note, checked)
	require.NotContains(s.t, checked, "another datapath")

	s.closeHeld(func(*connection) bool { return true })
	d.do("systemctl", "stop", "carom")
	d.do("sed", "-i", "/^pin:/d", "/etc/carom/carom.yaml")
}

// testUnitOfEmbedder runs examples/webserver as its own user, with the lines that the guide gives for its unit.
func testUnitOfEmbedder(t *testing.T, root string) {
	block := mustMatch(t, "(?s)```ini\n(.*?)```", readFile(t, "../../../docs/EMBEDDING.md"))
	program := filepath.Join(root, "usr/local/bin/webserver")
	out, err := exec.Command("go", "build", "-o", program, "../../../examples/webserver").CombinedOutput()
	require.NoError(t, err, "%s", out)
	defer os.Remove(program)

	s := newLAN(t, "b")
	b := s.host(1)
	b.config["services"] = "[{name: web, port: 80}]"
	delete(b.config, "period")
	b.startRouter()
	bare := addMachine(t, s.lab, "a", port(lab.LAN, "10.2.0.2/24")) // The hosts of newLAN have a server already.
	a := newHost(bare, 2)
	a.shell("ip route add default via 10.2.0.101")
	d := a.boot(root)
	d.do("sh", "-c", "echo a >/proc/sys/kernel/hostname")
	d.do("useradd", "--system", "webserver")
	defer d.do("userdel", "webserver")
	unit := block[1] + "ExecStart=/usr/local/bin/webserver\nEnvironment=CAROM_KEY=00112233445566778899aabbccddeeff\n"
	d.do("sh", "-c", `printf %s "$0" >/run/systemd/system/webserver.service`, unit)

	d.do("systemctl", "start", "webserver")
	b.awaitOutput("status", `(?m)^a +up +\S+ +bpf `)
	require.Equal(t, "webserver\n", d.do("sh", "-c", "stat --format=%U /proc/$(systemctl show --property=MainPID --value webserver)"))
	b.awaitOutput("status", `Paths between hosts: 2 by`)
	b.drain("a")
	redirected := s.dialUntilServedBy(a, "b")
	d.do("systemctl", "stop", "webserver")
	require.NoError(t, redirected.exchange(), "only pinned BPF forwards without a program")
	log := d.do("journalctl", "--unit=webserver")
	require.Contains(t, log, "the datapath stays")
	require.NotContains(t, log, "cannot be used")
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
