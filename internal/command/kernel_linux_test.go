package command

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/command/config"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// The tests in this file run the program next to nginx, in network namespaces.

// limit ends a test that hangs; no result depends on it.
const limit = time.Minute

// A site is a cluster of two hosts with nginx, and a client.
type site struct {
	lab    *lab.Lab
	client *lab.Host
	hosts  []*siteHost
}

type siteHost struct {
	*lab.Host
	t      *testing.T
	config string // the router's file
	router *lab.Process
	log    io.Writer    // receives its log; nil: only warnings are shown
	local  *http.Client // connects from the host itself
}

const keys = "keys: [{id: 1, secret: 00112233445566778899aabbccddeeff}]\n"

// settings returns a configuration of the host, with extra settings for its service.
func (h *siteHost) settings(more string) string {
	return fmt.Sprintf(`id: %s
datapath: bpf
addr: %v
services:
  - {name: web, port: 80, addrs: [%v, "%v"]%s}
period: 250ms
pin: ""
socket: %s
`, h.Name(), h.Addr4(), h.Addr4(), h.Addr6(), more, h.socket())
}

// socket returns the path of the router's socket. All hosts of a test share a file system.
func (h *siteHost) socket() string { return filepath.Join(filepath.Dir(h.config), "s") }

func newSite(t *testing.T) *site { return newSiteOf(t, "a", "b") }

func newSiteOf(t *testing.T, names ...string) *site {
	t.Helper()
	lab.Require(t)
	nginx := skip.Without(t, "nginx")
	l := lab.NewForTest(t)
	s := &site{lab: l}
	add := func(name string, last byte) *lab.Host {
		v6 := [16]byte{0: 0xfd, 1: 0x02, 15: last}
		h, err := l.AddHost(name, netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 2, 0, last}), 24), netip.PrefixFrom(netip.AddrFrom16(v6), 64))
		require.NoError(t, err)
		return h
	}
	s.client = add("client", 101)
	for i, name := range names {
		h := &siteHost{Host: add(name, byte(i+1)), t: t, config: filepath.Join(t.TempDir(), "carom.yaml")}
		h.local = httpClient(h.Host)
		h.startNginx(nginx)
		s.hosts = append(s.hosts, h)
	}
	return s
}

func httpClient(h *lab.Host) *http.Client {
	return &http.Client{Timeout: limit, Transport: &http.Transport{DialContext: h.DialContext, DisableKeepAlives: true}}
}

const nginxConf = `daemon off;
master_process off;
pid %[1]s/pid;
error_log %[1]s/error;
events { worker_connections 4096; }
http {
	access_log off;
	client_body_temp_path %[1]s/body;
	proxy_temp_path %[1]s/proxy;
	fastcgi_temp_path %[1]s/fastcgi;
	uwsgi_temp_path %[1]s/uwsgi;
	scgi_temp_path %[1]s/scgi;
	server {
		listen 80 backlog=4096;
		listen [::]:80 backlog=4096;
		location / { return 200 "%[2]s"; }
	}
}
`

// startNginx starts a server that responds with the host's name.
func (h *siteHost) startNginx(path string) { startAt(h, path, h.Addr4()) }

func startAt(h *siteHost, path string, at netip.Addr) {
	h.t.Helper()
	dir := h.t.TempDir()
	conf := filepath.Join(dir, "conf")
	require.NoError(h.t, os.WriteFile(conf, fmt.Appendf(nil, nginxConf, dir, h.Name()), 0o600))
	cmd := exec.Command(path, "-c", conf, "-e", filepath.Join(dir, "error"), "-p", dir)
	h.SpawnForTest(h.t, cmd)
	require.Eventually(h.t, func() bool {
		_, err := get(h.local, netip.AddrPortFrom(at, 80), "/")
		return err == nil
	}, limit, 5*time.Millisecond, "nginx serves")
}

func get(c *http.Client, at netip.AddrPort, path string) (string, error) {
	res, err := c.Get("http://" + at.String() + path)
	if err != nil {
		return "", err
	}
	defer res.Body.Close()
	b, err := io.ReadAll(res.Body)
	if err == nil && res.StatusCode != http.StatusOK {
		err = errors.New(res.Status)
	}
	return string(b), err
}

// statusAt is the address of a router's HTTP server.
var statusAt = netip.MustParseAddrPort(config.DefaultHTTP)

// run starts the host's router.
func (h *siteHost) run(settings string) {
	h.t.Helper()
	require.NoError(h.t, os.WriteFile(h.config, []byte(settings), 0o600))
	logtest.Expect(h.t, logtest.Late)
	cmd := exec.Command("/proc/self/exe")
	cmd.Stderr = logtest.NewChecked(h.t, h.Name())
	if h.log != nil {
		cmd.Stderr = io.MultiWriter(cmd.Stderr, h.log)
	}
	cmd.Env = append(os.Environ(), childVariable+"=run --config "+h.config)
	h.router = h.SpawnForTest(h.t, cmd)
}

// awaitPeers waits until the host and n peers are up.
func (h *siteHost) awaitPeers(n int) {
	h.t.Helper()
	require.Eventually(h.t, func() bool {
		m, err := h.metrics()
		return err == nil && m[`carom_peers{state="up"}`] == float64(n) && m[`carom_state{state="up"}`] == 1
	}, limit, 10*time.Millisecond, "peers are up")
}

// awaitMetric waits until a metric of the host has this value.
func (h *siteHost) awaitMetric(metric string, value float64) {
	h.t.Helper()
	require.Eventually(h.t, func() bool {
		m, err := h.metrics()
		return err == nil && m[metric] == value
	}, limit, 10*time.Millisecond, "%s is %v", metric, value)
}

// metrics returns what Prometheus would scrape.
func (h *siteHost) metrics() (map[string]float64, error) {
	text, err := get(h.local, statusAt, "/metrics")
	m := make(map[string]float64)
	for lines := bufio.NewScanner(strings.NewReader(text)); err == nil && lines.Scan(); {
		name, value, _ := strings.Cut(lines.Text(), " ")
		if name != "#" {
			m[name], err = strconv.ParseFloat(value, 64)
		}
	}
	return m, err
}

// stop stops the router as systemd does.
func (h *siteHost) stop() {
	h.t.Helper()
	require.NoError(h.t, h.router.Signal(unix.SIGTERM))
	require.NoError(h.t, h.router.Wait())
}

// kernelState returns what a router must undo when it stops.
func (h *siteHost) kernelState() string {
	h.t.Helper()
	var all strings.Builder
	links, err := h.Netlink().LinkList()
	require.NoError(h.t, err)
	for _, l := range links {
		fmt.Fprintln(&all, l.Attrs().Name)
	}
	for _, family := range []int{unix.AF_INET, unix.AF_INET6} {
		rules, err := h.Netlink().RuleList(family)
		require.NoError(h.t, err)
		fmt.Fprintln(&all, rules)
	}
	return all.String()
}

// awaitServedBy repeats a client's request to a host until the named one serves it. A host gets no
// connections until the paths to it have been probed, and that may be after it is up.
func (s *site) awaitServedBy(c *http.Client, addr netip.Addr, name string) {
	s.hosts[0].t.Helper()
	var err error // another host may serve first, but no request may fail
	require.Eventually(s.hosts[0].t, func() bool {
		var body string
		body, err = get(c, netip.AddrPortFrom(addr, 80), "/")
		return err != nil || body == name
	}, limit, 10*time.Millisecond, "%v is served by %s", addr, name)
	require.NoError(s.hosts[0].t, err)
}

// The time from the start of the program to the first connection that it handles, and its use of
// processor time and memory when idle.
func TestStartAndIdle(t *testing.T) {
	s := newSite(t)
	a := s.hosts[0]
	began := time.Now()
	a.run(strings.Replace(a.settings(""), "period: 250ms\n", keys, 1)) // the default
	client := httpClient(s.client)
	require.Eventually(t, func() bool {
		_, err := get(client, netip.AddrPortFrom(a.Addr4(), 80), "/")
		require.NoError(t, err)
		m, err := a.metrics()
		return err == nil && m[`carom_flows_decided_total{outcome="served",service="web"}`] > 0
	}, limit, time.Millisecond)
	t.Logf("from start to the first served connection: %v", time.Since(began).Round(time.Millisecond))

	idle, err := time.ParseDuration(os.Getenv("CAROM_IDLE"))
	if err != nil {
		idle = time.Second
	}
	cpu := a.cpu()
	<-time.After(idle)
	m, err := a.metrics()
	require.NoError(t, err)
	t.Logf("idle for %v: %.2f %% of a core, %.1f MB resident", idle, 100*(a.cpu()-cpu).Seconds()/idle.Seconds(),
		m["process_resident_memory_bytes"]/1e6)
	require.True(t, raceDetector || m["process_resident_memory_bytes"] < 60e6, "resident memory")
	a.stop()
}

// cpu returns the processor time of the router's threads, from the scheduler. /proc/PID/stat samples
// only 100 times a second, which is wrong for threads that mostly sleep.
func (h *siteHost) cpu() (sum time.Duration) {
	h.t.Helper()
	threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", h.router.Cmd.Process.Pid))
	require.NoError(h.t, err)
	require.NotEmpty(h.t, threads)
	for _, name := range threads {
		stat, err := os.ReadFile(name)
		require.NoError(h.t, err)
		ns, err := strconv.ParseInt(strings.Fields(string(stat))[0], 10, 64)
		require.NoError(h.t, err)
		sum += time.Duration(ns)
	}
	return sum
}

// variations returns the configurations for reloads, with different services, ports, policies, weights,
// keys and timeouts.
func (h *siteHost) variations() []string {
	key2 := "{id: 2, secret: ffeeddccbbaa99887766554433221100}"
	return []string{
		h.settings("") + keys,
		h.settings(", policy: least-connections, weight: 50") + keys + "timeouts: {established: 1h}\n",
		strings.Replace(h.settings(""), "services:\n", "services:\n  - {name: extra, port: 8000-8010}\n", 1) + keys,
		strings.Replace(h.settings(""), "port: 80,", "port: 80-85,", 1) + keys + "weight: 200\n",
		h.settings(", policy: \"least-connections:gain=2\"") + strings.Replace(keys, "}]", "}, "+key2+"]", 1),
		strings.Replace(h.settings(""), "services:\n", "services:\n  - {name: dgram, protocol: udp, port: 9000}\n", 1) + keys +
			"alias_prefixes: [10.2.0.0/24, \"fd02::/64\"]\n",
	}
}

// During reloads under load, no request fails and nothing leaks.
func TestReloadsUnderLoad(t *testing.T) {
	t.Parallel()
	const reloads = 60 // of each host, enough to show a leak
	// Two variations add a service without a server, which a router reports if the next reload is late.
	logtest.Expect(t, logtest.ServerDown+`" service=(extra|dgram) `)
	s := newSite(t)
	for _, h := range s.hosts {
		h.run(h.settings("") + keys)
	}
	for _, h := range s.hosts {
		h.awaitPeers(1)
	}
	load := newLoad(s)
	reload := func(i int) {
		before := load.done.Load()
		s.reload(t, i)
		require.Eventually(t, func() bool { return load.done.Load() > before }, limit, 100*time.Microsecond, "requests are served")
	}
	for i := range reloads / 10 {
		reload(i) // before the first measurement, so that one-time allocations do not count
	}
	before := make([]map[string]float64, len(s.hosts))
	for i, h := range s.hosts {
		var err error
		before[i], err = h.metrics()
		require.NoError(t, err)
	}
	for i := range reloads {
		reload(i)
	}
	served := load.stop()
	require.Empty(t, load.failed())
	t.Logf("%d reloads of each host while %d requests were served", reloads, served)
	for i, h := range s.hosts {
		var after map[string]float64
		require.Eventually(t, func() bool { // requests for metrics may still end
			var err error
			after, err = h.metrics()
			return err == nil && after["process_open_fds"] <= before[i]["process_open_fds"]+2 && after["go_goroutines"] <= before[i]["go_goroutines"]+2
		}, limit, 10*time.Millisecond, "descriptors and goroutines are no more than before")
		require.Zero(t, after[`carom_config_reloads_total{result="failure"}`])
		require.EqualValues(t, reloads, after[`carom_config_reloads_total{result="success"}`]-before[i][`carom_config_reloads_total{result="success"}`])
		grown := after["process_resident_memory_bytes"] - before[i]["process_resident_memory_bytes"]
		t.Logf("%s: resident memory from %.1f MB by %+.1f MB, redirected %.0f", h.Name(), before[i]["process_resident_memory_bytes"]/1e6, grown/1e6,
			after[`carom_flows_decided_total{outcome="redirected",service="web"}`])
		// A router gives back the memory of its start, and its heap then grows by up to 20 MB until it is collected.
		require.True(t, raceDetector || grown < 30e6, "memory grows with each reload")
		h.stop()
	}
}

// reload changes all hosts to their next variation, and waits until it is in force.
func (s *site) reload(t *testing.T, i int) {
	t.Helper()
	was := make([]float64, len(s.hosts))
	for j, h := range s.hosts {
		var err error
		was[j], err = h.reloaded()
		require.NoError(t, err)
		list := h.variations()
		require.NoError(t, os.WriteFile(h.config, []byte(list[i%len(list)]), 0o600))
		require.NoError(t, h.router.Signal(unix.SIGHUP))
	}
	for j, h := range s.hosts {
		require.Eventually(t, func() bool {
			now, err := h.reloaded()
			return err == nil && now > was[j]
		}, limit, 5*time.Millisecond, "the configuration was read")
	}
}

// reloaded returns how often the configuration was read.
func (h *siteHost) reloaded() (n float64, err error) {
	m, err := h.metrics()
	return m[`carom_config_reloads_total{result="success"}`] + m[`carom_config_reloads_total{result="failure"}`], err
}

// A load has clients that send one request after another, each on a new connection.
type load struct {
	ended chan struct{}
	wg    sync.WaitGroup
	done  atomic.Int64
	mu    sync.Mutex
	errs  []error
}

// loadClients is small, so that the routers get some of the machine's processor time.
const loadClients = 2

func newLoad(s *site) *load {
	l := &load{ended: make(chan struct{})}
	for i := range loadClients {
		h := s.hosts[i%len(s.hosts)]
		at := netip.AddrPortFrom([]netip.Addr{h.Addr4(), h.Addr6()}[i%2], 80)
		c := httpClient(s.client)
		l.wg.Go(func() { l.run(c, at) })
	}
	return l
}

func (l *load) run(c *http.Client, at netip.AddrPort) {
	for {
		select {
		case <-l.ended:
			return
		case <-time.After(time.Millisecond): // without it the load would take most of the time
		}
		if _, err := get(c, at, "/"); err != nil {
			l.mu.Lock()
			l.errs = append(l.errs, err)
			l.mu.Unlock()
			continue
		}
		l.done.Add(1)
	}
}

func (l *load) stop() int64 {
	close(l.ended)
	l.wg.Wait()
	return l.done.Load()
}

func (l *load) failed() []error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.errs
}
