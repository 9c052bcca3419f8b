package endtoend

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// A client of ngtcp2 gets the same host by HTTP/3 as by TCP, whichever it uses first, and whichever host it dials.
func TestHTTP3SharesBindings(t *testing.T) { runWithHTTP3(t, changeProtocols) }

// No router sees a QUIC connection end, and its flow stays for minutes.
func TestDrainOutlastsClosedQUIC(t *testing.T) {
	runWithHTTP3(t, func(s *site) {
		for _, h := range s.hosts {
			h.startHTTP3()
		}
		s.configureAll("services", "[{name: web, port: 80}, {name: h3, protocol: quic, port: 80, policy: rr}]")
		s.startRouters()
		var servers []string
		for client := range 10 {
			servers = append(servers, s.askByHTTP3(client, s.host(1)))
		}
		if s.control {
			return
		}
		require.Contains(s.t, servers, "h2")
		s.host(2).drain("--wait", "--timeout=2m")
	})
}

func runWithHTTP3(t *testing.T, play func(*site)) {
	lab.Require(t)
	for _, program := range []string{"gtlsclient", "gtlsserver", "openssl"} {
		skip.Without(t, program)
	}
	t.Parallel()
	situation{
		name: "browser", noNAT: true, manual: true, warns: []string{logtest.ServerDown},
		arrange: func(s *site) {
			s.addClients()
			s.omitServers()
		},
		play: play,
	}.run(t)
}

// startHTTP3 serves the host's name on port 80, by TCP and as the file "name" by HTTP/3.
func (h *host) startHTTP3() *lab.Process {
	h.startRelease(h.Name())

	h.shell("cd " + h.dir + "; printf " + h.Name() + " >name; " +
		"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site -keyout key -out cert")
	server := h.SpawnForTest(h.t, exec.Command("gtlsserver", "-q", "-d", h.dir, "0.0.0.0", "80", h.dir+"/key", h.dir+"/cert"))
	await(h.t, "the QUIC server listens", func() (string, bool) { return server.Output(), h.shell("ss -Hul sport = 80") != "" })
	return server
}

// askByHTTP3 returns who serves one of the clients of addClients at a host, or "" if nobody does.
func (s *site) askByHTTP3(client int, entry *host) string {
	return s.askByHTTP3Within(clientTimeout, client, entry)
}

func (s *site) askByHTTP3Within(patience time.Duration, client int, entry *host) string {
	folder := s.t.TempDir()
	s.client.shell(fmt.Sprintf("ip route replace %v via 192.168.1.1 src 192.168.1.%d", entry.Addr4(), 100+client))
	s.client.execute(exec.Command("gtlsclient", "-q", "--exit-on-all-streams-close", "--handshake-timeout="+patience.String(),
		"--download", folder, entry.Addr4().String(), "80", "https://site/name"))
	name, _ := os.ReadFile(filepath.Join(folder, "name"))
	return string(name)
}

func changeProtocols(s *site) {
	h1 := s.host(1)
	quicServers := make(map[string]*lab.Process)
	for _, h := range s.hosts {
		quicServers[h.Name()] = h.startHTTP3()
	}
	const web = "{name: web, port: 80, policy: rr, persistence: 5m}"
	s.configureAll("services", "["+web+"]")
	advice, _ := h1.carom("check")
	require.Contains(s.t, advice, "protocol: quic")
	s.configureAll("services", "["+web+", {name: h3, protocol: quic, port: 80, policy: random}]")
	s.startRouters()

	askByTCP := func(client int, entry *host) string {
		server, err := s.visit(visitor{client, kind{"tcp", entry.Addr4()}}, 80)
		require.NoError(s.t, err)
		return server
	}
	bound := make(map[int]string)
	for client := 0; client < 10; client += 2 {
		bound[client] = askByTCP(client, h1)
		bound[client+1] = s.askByHTTP3(client+1, h1)
	}
	s.awaitBindings(len(bound))
	requireBound := func(when string) {
		for client, server := range bound {
			require.Equal(s.t, server, s.askByHTTP3(client, s.lookUp(client)), when)
			require.Equal(s.t, server, askByTCP(client, s.lookUp(client+1)), when)
		}
	}
	requireBound("at first")
	if s.control {
		return
	}
	s.restartRouter(h1, unix.SIGKILL)
	requireBound("after a restart")

	maps.DeleteFunc(bound, func(_ int, server string) bool { return server == "h1" })
	require.NotEmpty(s.t, bound)
	s.failHost(h1)
	for _, h := range s.hosts[1:] {
		h.awaitMetric(`carom_peer_taken_over{peer="h1"}`, 1)
	}
	requireBound("after a takeover")

	client := slices.Min(slices.Collect(maps.Keys(bound)))
	require.NoError(s.t, quicServers[bound[client]].Signal(unix.SIGKILL))
	<-quicServers[bound[client]].Ended()
	for _, h := range s.hosts[1:] {
		await(s.t, h.Name()+" excludes the QUIC server", func() (string, bool) {
			unhealthy := h.readStatus().listExcluded(eligibility.Unhealthy)
			return fmt.Sprint(unhealthy), slices.Contains(unhealthy, bound[client])
		})
	}
	require.Empty(s.t, s.askByHTTP3Within(4*time.Second, client, h1), "no other host has the session")
	require.Equal(s.t, bound[client], askByTCP(client, h1), "a datagram moves no TCP client")
}
