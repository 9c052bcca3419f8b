package endtoend

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// Hosts with the same text for their addresses and peers form a cluster.
func TestOneFileForAllHosts(t *testing.T) {
	s, a, b := newPair(t)
	s.configureAll("addr", "10.2.0.0/24")
	s.configureAll("services", "{name: web, port: 80, addrs: eth0}")
	s.configureAll("peers", "[10.2.0.1, 10.2.0.2]")
	s.launchRouters()
	a.awaitPeers(1)
	view, err := a.fetchCluster()
	require.NoError(t, err)
	var dialled []netip.Addr
	for _, at := range view.Addresses {
		dialled = append(dialled, at.Addr)
	}
	require.Equal(t, []netip.Addr{a.Addr4(), a.Addr6(), b.Addr4(), b.Addr6()}, dialled)

	a.config = map[string]string{"services": "{name: web, port: 80}"}
	out, status := a.carom("check")
	require.NotZero(t, status)
	require.Contains(t, out, "addr: it is missing, and this host has no default route")
}

// With tables of the default size, a router serves connections, and takes little memory when it is idle.
func TestStartAndIdle(t *testing.T) {
	s := newLAN(t, "a")
	s.useDefaultTables()
	a := s.hosts[0]
	delete(a.config, "period")
	a.router = a.spawnRouter()
	served := regexp.MustCompile(`carom_flows_decided_total{outcome="served",service="web"} [1-9]`)
	require.Eventually(t, func() bool {
		s.mustDial(a).Close()
		metrics, _ := a.get(routerURL + "/metrics")
		return served.MatchString(metrics)
	}, waitLimit, time.Millisecond)
	<-time.After(time.Second)
	require.Less(t, a.readFraction(residentBytes), 60e6, "resident memory")
	a.stopRouter(unix.SIGTERM)
}

const residentBytes = "process_resident_memory_bytes"

// variations are what reloads change in a configuration: services, ports, policies, weights, keys and timeouts.
var variations = []map[string]string{
	{},
	{"services": "[{name: web, port: 80, policy: least-connections, weight: 50, " + lanAddrs + "}]", "timeouts": "{established: 1h}"},
	{"services": "[{name: extra, port: 8000-8010}, {name: web, port: 80, " + lanAddrs + "}]"},
	{"services": "[{name: web, port: 80-85, " + lanAddrs + "}]", "weight": "200"},
	{"services": `[{name: web, port: 80, policy: "least-connections:gain=2", ` + lanAddrs + "}]", "keys": listKeys(1, 2)},
	{"services": "[{name: dgram, protocol: udp, port: 9000}, {name: web, port: 80, " + lanAddrs + "}]", "alias_prefixes": `[10.2.0.0/24, "fd02::/64"]`},
}

// During reloads under load, no request fails and nothing leaks.
func TestReloadsUnderLoad(t *testing.T) {
	t.Parallel()
	const reloads = 60 // of each host, enough to show a leak
	// Two variations add a service without a server, which a router reports if the next reload is late.
	logtest.Expect(t, logtest.ServerDown+`" service=(extra|dgram) `)
	s := newLAN(t, "a", "b")
	s.useDefaultTables()
	s.configureAll("keys", listKeys(1))
	s.launchRouters()
	for _, h := range s.hosts {
		h.awaitPeers(1)
	}
	s.host(2).frontend = s.host(2).Addr6()
	served, stop := s.dialRepeatedly()
	reload := func(i int) {
		before := served.Load()
		for _, h := range s.hosts {
			h.reloadWith(variations[i%len(variations)])
		}
		require.Eventually(t, func() bool { return served.Load() > before }, waitLimit, time.Millisecond, "requests are served")
	}
	for i := range reloads / 10 {
		reload(i) // before the first measurement, so that one-time allocations do not count
	}
	type usage struct{ files, goroutines, bytes, reloads int }
	measure := func(h *host) usage {
		return usage{h.readMetric("process_open_fds"), h.readMetric("go_goroutines"), h.readMetric(residentBytes), h.readMetric(reloadsWith("success"))}
	}
	before := []usage{measure(s.host(1)), measure(s.host(2))}
	for i := range reloads {
		reload(i)
	}
	require.NoError(t, stop())
	t.Logf("%d reloads of each host while %d requests were served", reloads, served.Load())
	for i, h := range s.hosts {
		var after usage
		await(t, "descriptors and goroutines are no more than before", func() (string, bool) { // requests for metrics may still end
			after = measure(h)
			return fmt.Sprint(before[i], after), after.files <= before[i].files+2 && after.goroutines <= before[i].goroutines+2
		})
		require.Zero(t, h.readMetric(reloadsWith("failure")))
		require.Equal(t, reloads, after.reloads-before[i].reloads)
		t.Logf("%s: from %+v to %+v", h.Name(), before[i], after)
		// A router gives back the memory of its start, and its heap then grows by up to 20 MB until it is collected.
		require.Less(t, after.bytes-before[i].bytes, 30_000_000, "memory grows with each reload")
		h.stopRouter(unix.SIGTERM)
	}
}

// reloadWith makes the router use the host's configuration with some other lines, which the host does not keep. An @
// in them stands for the host's number.
func (h *host) reloadWith(lines map[string]string) {
	h.t.Helper()
	changed := *h
	changed.config = maps.Clone(h.config)
	for key, value := range lines {
		changed.config[key] = h.fillIn(value)
	}
	changed.reloadBySignal("success")
}

// reloadBySignal makes the router read the host's configuration, and waits for this result.
func (h *host) reloadBySignal(result string) {
	h.t.Helper()
	before := h.readMetric(reloadsWith(result))
	h.writeConfig()
	require.NoError(h.t, h.router.Signal(unix.SIGHUP))
	h.awaitMetric(reloadsWith(result), before+1)
}

// reloadsWith returns the name of the metric that counts the reloads with a result.
func reloadsWith(result string) string { return `carom_config_reloads_total{result="` + result + `"}` }

// dialRepeatedly has one client for each host make one connection after another, and counts them. The clients go
// on after a failure, which stop returns.
func (s *site) dialRepeatedly() (served *atomic.Int64, stop func() error) {
	served = new(atomic.Int64)
	ctx, cancel := context.WithCancel(s.t.Context())
	wait := startInParallel(len(s.hosts), func(i int) (failed error) {
		for ; ctx.Err() == nil; time.Sleep(time.Millisecond) { // without a pause the load would take most of the time
			c, err := s.dial(s.hosts[i])
			if err == nil {
				err = c.closeByServer()
				served.Add(1)
			}
			failed = cmp.Or(failed, err)
		}
		return failed
	})
	return served, func() error {
		cancel()
		return wait()
	}
}
