package endtoend

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/command/config"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/internal/flow/batchsize"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// buildDir receives the command.
var buildDir string

// release is the version that the command and embedded routers report. It is that of the documents.
const release = "v0.1.0"

func TestMain(m *testing.M) {
	inspect.Release = release
	launch.Main(new(droppingProgram))
	lab.ParallelByBudget()
	m.Run()
	os.RemoveAll(buildDir)
}

// buildCommand returns the path of the command carom. CAROM_COMMAND names one that is built already.
var buildCommand = sync.OnceValues(func() (path string, err error) {
	if path = os.Getenv("CAROM_COMMAND"); path != "" {
		return path, nil
	}
	return buildWithTag("")
})

// buildTinyCommand returns the path of a command carom whose batches and pages are tiny.
var buildTinyCommand = sync.OnceValues(func() (string, error) { return buildWithTag(batchsize.Tag) })

var makeBuildDir = sync.OnceValue(func() (err error) {
	if buildDir, err = os.MkdirTemp("", "carom"); err != nil {
		return err
	}
	return os.Chmod(buildDir, 0o755) // some routers run as another user
})

func buildWithTag(tag string) (path string, _ error) {
	// go test repeats a test only if a file or folder that it has read has changed.
	if err := filepath.WalkDir("../../..", func(_ string, d fs.DirEntry, err error) error {
		if err == nil && d.Name() == ".git" && d.IsDir() {
			return fs.SkipDir
		}
		return err
	}); err != nil {
		return "", err
	}
	if err := makeBuildDir(); err != nil {
		return "", err
	}
	path = filepath.Join(buildDir, tag, "carom")
	const version = "-ldflags=-X github.com/carom-dpr/carom/internal/inspect.Release=" + release
	if out, err := exec.Command("go", "build", "-tags="+tag, version, "-o", path, "../../../examples/carom").CombinedOutput(); err != nil {
		return "", fmt.Errorf("go build: %w\n%s", err, out)
	}
	return path, nil
}

// command returns a call of carom with the host's current configuration.
func (h *host) command(name string, arguments ...string) *exec.Cmd {
	h.t.Helper()
	path, err := buildCommand()
	require.NoError(h.t, err)
	args := append(strings.Fields(h.prefix), cmp.Or(h.program, path), name)
	args = append(args, arguments...)
	if slices.Contains([]string{"run", "check", "guard", "remove"}, name) {
		args = append(args, "--config", h.writeConfig())
	} else if socket, ok := h.config["socket"]; ok && name != "version" {
		args = append(args, "--socket", socket)
	}
	return exec.Command(args[0], args[1:]...)
}

func (h *host) formatConfig() string {
	var text strings.Builder
	for _, key := range slices.Sorted(maps.Keys(h.config)) {
		value := h.config[key]
		if key == "services" && h.hasSparePorts {
			value = addSparePorts(h.t, value)
		}
		fmt.Fprintf(&text, "%s: %s\n", key, value)
	}
	return text.String()
}

func (h *host) writeConfig() (path string) {
	mode := fs.FileMode(0o644)
	if h.strict {
		mode = 0o600
	}
	path = filepath.Join(h.dir, "carom.yaml")
	require.NoError(h.t, os.WriteFile(path+".new", []byte(h.formatConfig()), mode))
	require.NoError(h.t, os.Rename(path+".new", path)) // another command may be reading it
	return path
}

// carom runs one of carom's commands, and returns its output and its exit status.
func (h *host) carom(name string, arguments ...string) (output string, status int) {
	h.t.Helper()
	return h.execute(h.command(name, arguments...))
}

// mustCarom runs one of carom's commands, which must succeed, and returns its output.
func (h *host) mustCarom(name string, arguments ...string) string {
	h.t.Helper()
	return h.requireStatus(0, name, arguments...)
}

// requireStatus is mustCarom for a command that must end with a certain exit status.
func (h *host) requireStatus(want int, name string, arguments ...string) string {
	h.t.Helper()
	out, status := h.carom(name, arguments...)
	require.Equal(h.t, want, status, out)
	return out
}

// A router is a process of "carom run".
type router struct{ *lab.Process }

// spawnRouter starts a router's process, and does not wait for it.
//
// Clients and peers wait only 6 s for a router that restarts, and beside other tests its start can take longer. So such a
// router gets the priority of its systemd unit. A host's first router has no such deadline, and gets none.
func (h *host) spawnRouter() *router {
	h.t.Helper()
	r := &router{h.SpawnForTest(h.t, h.command("run"))}
	if h.getsPriority {
		const unitsNice = -10
		_ = unix.Setpriority(unix.PRIO_PGRP, r.Cmd.Process.Pid, unitsNice) // not every user may
	}
	h.getsPriority = true
	logtest.Expect(h.t, logtest.Late)
	if !h.strict {
		logtest.Expect(h.t, logtest.Hazards)
		logtest.Expect(h.t, "event=configuration-weak") // the files are open to all, since some routers run as another user
	}
	h.t.Cleanup(func() {
		if logtest.Check(h.t, r.Output()); h.t.Failed() {
			h.t.Logf("the log of %s:\n%s", h.Name(), r.Output())
		}
	})
	return r
}

// startRouter starts the host's router, and does not wait until it has found its peers.
func (h *host) startRouter() {
	h.t.Helper()
	h.router = h.spawnRouter()
	require.True(h.t, h.router.awaitStart(h.t), "the router of %s does not start", h.Name())
}

// awaitStart waits until the router runs or has ended, and reports whether it runs.
func (r *router) awaitStart(t *testing.T) (runs bool) {
	t.Helper()
	await(t, "the router runs or ends", func() (string, bool) {
		if r.HasEnded() {
			return "", true
		}
		runs = strings.Contains(r.Output(), "the router is running")
		return r.Output(), runs
	})
	return runs
}

func (r *router) stop(by unix.Signal) {
	_ = r.Signal(by) // it may have ended already
	<-r.Ended()
}

// redirectsNone is what status and doctor say about a host that cannot use its path to a peer. Some situations wait
// for these words, so that a change of them fails a test, and does not just end startRouters too early.
const redirectsNone = "redirects no connections"

// startRouters starts the routers that do not run, and waits until each can redirect to all others. It
// does nothing in the control.
func (s *site) startRouters() {
	s.t.Helper()
	if s.control {
		return
	}
	s.launchRouters()
	n := len(s.hosts)
	await(s.t, "all hosts are up and all paths work", func() (string, bool) {
		out, _ := s.host(1).carom("status")
		paths := 0 // each pair of hosts has one for each service and family
		line := regexp.MustCompile(`Paths between hosts:.*`).FindString(out)
		for _, match := range regexp.MustCompile(`(\d+) by [a-z-]+[.,]`).FindAllStringSubmatch(line, -1) {
			some, _ := strconv.Atoi(match[1])
			paths += some
		}
		return out, paths >= n*(n-1) && strings.Count(out, " up ") == n && !strings.Contains(out, redirectsNone)
	})
	s.awaitNoNewHost()
}

// awaitAllJoined is the wait of startRouters for a cluster in which some servers are unhealthy.
func (s *site) awaitAllJoined() {
	s.t.Helper()
	for _, h := range s.hosts {
		h.awaitPeers(len(s.hosts) - 1)
	}
	s.awaitRestartable() // By then the datapath has policies that were built after the joining.
	s.awaitNoNewHost()
}

// awaitNoNewHost waits until each policy may use all hosts that have joined. A policy learns of a host only when the
// paths to it have been probed and its picker is rebuilt, which takes longer on a busy machine.
func (s *site) awaitNoNewHost() {
	s.t.Helper()
	await(s.t, "no policy still excludes a host as new", func() (string, bool) {
		out, _ := s.host(1).carom("status", "--json")
		var cluster inspect.Cluster
		return out, json.Unmarshal([]byte(out), &cluster) == nil && !slices.ContainsFunc(cluster.Hosts, excludesNewHost)
	})
}

// excludesNewHost reports whether a host's policy leaves out a host that has not joined, or was not probed or checked yet.
func excludesNewHost(h inspect.Host) bool {
	return slices.ContainsFunc(h.Exclusions, func(x checks.Exclusion) bool {
		reason := eligibility.Reason(x.Reason)
		return reason == eligibility.Joining || reason == eligibility.Unprobed || reason == eligibility.Unchecked
	})
}

// launchRouters starts the routers that do not run, and does not wait until they have found each other. It does
// nothing in the control.
func (s *site) launchRouters() {
	s.t.Helper()
	if s.control {
		return
	}
	for _, h := range s.hosts {
		if h.router == nil {
			h.router = h.spawnRouter()
		}
	}
	for _, h := range s.hosts {
		require.True(s.t, h.router.awaitStart(s.t), "the router of %s does not start", h.Name())
	}
}

// stopRouters ends all routers by a signal.
func (s *site) stopRouters(by unix.Signal) {
	s.t.Helper()
	for _, h := range s.hosts {
		h.stopRouter(by)
	}
}

// stopRouter ends the host's router, if there is one.
func (h *host) stopRouter(by unix.Signal) {
	h.t.Helper()
	if h.router == nil {
		return
	}
	h.router.stop(by)
	require.True(h.t, by == unix.SIGKILL || h.router.Cmd.ProcessState.Success(), "the router of %s: %v", h.Name(), h.router.Cmd.ProcessState)
	h.router = nil
}

// signalRouter sends a signal to the host's router, if there is one.
func (h *host) signalRouter(signal unix.Signal) {
	if h.router != nil {
		require.NoError(h.t, h.router.Signal(signal))
	}
}

// cutOff ends a host as a power failure does.
func (h *host) cutOff() {
	require.NoError(h.t, h.router.Signal(unix.SIGSTOP)) // or the router would see its links go down, and warn
	h.shell("ip link set group default down")
	h.stopRouter(unix.SIGKILL)
}

// awaitLog waits until one of the routers has logged a text.
func (s *site) awaitLog(text string) {
	s.t.Helper()
	await(s.t, "a router logs "+text, func() (string, bool) {
		return "", slices.ContainsFunc(s.hosts, func(h *host) bool { return h.router != nil && strings.Contains(h.router.Output(), text) })
	})
}

// failHost cuts a host off, and waits until a peer has taken over its address.
func (s *site) failHost(h *host) {
	logtest.Expect(s.t, logtest.Outage)
	s.t.Helper()
	h.cutOff()
	s.closeHeld(func(c *connection) bool { return c.server == h.Name() })
	s.awaitLog("address-taken")
}

// countConnections returns how many connections of a service the host serves, according to its router.
func (h *host) countConnections(service string) int {
	h.t.Helper()
	return h.readMetric(`carom_connections{service="` + service + `"}`)
}

// scrape returns the router's metrics.
func (h *host) scrape() string {
	h.t.Helper()
	page, err := h.get(routerURL + "/metrics")
	require.NoError(h.t, err)
	return page
}

const routerURL = "http://" + config.DefaultHTTP

// get returns the body of a response with the status 200.
func (m machine) get(url string) (string, error) { return m.Get(url, waitLimit) }

// fetchCluster returns the router's view of the cluster.
func (h *host) fetchCluster() (v inspect.Cluster, err error) {
	text, status := h.carom("status", "--json")
	if status != 0 {
		return v, errors.New(text)
	}
	err = json.Unmarshal([]byte(text), &v)
	return v, err
}

// awaitMetric waits until the router responds, and a metric has a value.
func (h *host) awaitMetric(name string, value int) {
	h.t.Helper()
	require.Eventually(h.t, func() bool {
		metrics, _ := h.get(routerURL + "/metrics")
		return strings.Contains(metrics, fmt.Sprintf("\n%s %d\n", name, value))
	}, waitLimit, 20*time.Millisecond, "%s is %d on %s", name, value, h.Name())
}

// awaitPeers waits until the host and n peers are up.
func (h *host) awaitPeers(n int) {
	h.t.Helper()
	h.awaitMetric(`carom_state{state="up"}`, 1)
	h.awaitMetric(`carom_peers{state="up"}`, n)
}

func (h *host) readMetric(name string) int {
	h.t.Helper()
	return int(h.readFraction(name))
}

// sumMetric returns the sum of a metric over all hosts.
func (s *site) sumMetric(name string) (sum int) {
	for _, h := range s.hosts {
		sum += h.readMetric(name)
	}
	return sum
}

// readFraction is readMetric for a value that need not be a whole number.
func (h *host) readFraction(name string) float64 {
	h.t.Helper()
	match := mustMatch(h.t, `(?m)^`+regexp.QuoteMeta(name)+` (\d\S*)$`, h.scrape())
	value, err := strconv.ParseFloat(match[1], 64)
	require.NoError(h.t, err)
	return value
}
