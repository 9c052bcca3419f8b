package endtoend

import (
	"crypto/rand"
	"io"
	"os"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// In these situations a script deploys a server, and sees only exit statuses.
var deploySituations = []situation{
	{name: "deploy-one-service", hosts: 2, needsRouters: true, warns: []string{"the server does not respond"}, arrange: runBesideDatabase, play: deployOneService},
	{name: "deploy-beside-unbalanced", hosts: 2, needsRouters: true, play: deployBesideUnbalanced},
	{name: "deploy-container-beside-unbalanced", hosts: 2, needsRouters: true, arrange: (*site).useContainers, play: deployBesideUnbalanced},
}

// runBesideDatabase adds a second service, which only h2 serves as long as it can.
func runBesideDatabase(s *site) {
	checkByScript(s)
	for _, h := range s.hosts {
		h.config["services"] = strings.Replace(h.config["services"], "]", ", {name: db, protocol: udp, port: 80, backup: [h1]}]", 1)
	}
}

func deployOneService(s *site) {
	h1, h2 := s.host(1), s.host(2)
	run := func(wantStatus int, command string, flags ...string) string {
		return h1.requireStatus(wantStatus, command, append(flags, "h2", "--service", "web", "--wait")...)
	}
	requireOnlyWebDrains := func() {
		for _, entry := range s.hosts {
			require.Equal(s.t, map[string]int{"h1": 8}, s.countServers(entry, 8))
			require.Equal(s.t, "h2", s.dialOnce("udp", entry).server)
		}
	}
	// While a router joins, the first datagrams of new flows are dropped, and these clients do not repeat theirs.
	awaitDatabase := func() { h1.awaitAbsence("status", "h2 gets no new connections of db") }
	s.awaitServers(h1, "h1", "h2")
	awaitDatabase()
	require.NotContains(s.t, run(0, "drain"), "may be stopped")
	requireOnlyWebDrains()
	s.restartRouter(h2, unix.SIGTERM)
	awaitDatabase()
	requireOnlyWebDrains()

	h2.setCheck("echo a broken release; false") // The server still counts as healthy, until three checks have failed.
	require.Contains(s.t, run(1, "undrain", "--timeout", "2s"), "fails its check")
	requireOnlyWebDrains()

	h2.setCheck("true")
	require.NotContains(s.t, run(0, "undrain"), "only for a listener")
	s.dialMany(h1, 8, s.hold)

	waiting := h1.SpawnForTest(s.t, h1.command("drain", "h2", "--service", "web", "--wait"))
	h1.awaitLine("status", "web (draining)")
	run(0, "undrain")
	await(s.t, "the waiting drain fails", func() (string, bool) {
		return waiting.Output(), strings.Contains(waiting.Output(), "somebody has ended the drain")
	})

	require.Contains(s.t, run(3, "drain", "--timeout", "2s"), "only old connections remain")
	requireOnlyWebDrains()
	run(0, "undrain")
}

// deployBesideUnbalanced drains a host that has a local client, and then one that uses IPv6, which the service lacks.
func deployBesideUnbalanced(s *site) {
	h1 := s.host(1)
	drain := func(wantStatus int, flags ...string) string {
		return h1.requireStatus(wantStatus, "drain", append(flags, "--service", "web", "--wait")...)
	}
	s.awaitChoice("web")
	local := h1.dialPeer(kind{"tcp", h1.Addr4()}, 80)
	require.Contains(s.t, drain(0), "1 connection of local or other clients that carom does not balance ("+h1.Addr4().String())

	// The server echoes what the client does not read, so its answer stalls.
	require.NoError(s.t, local.SetDeadline(time.Now().Add(time.Second)))
	_, err := io.Copy(local, rand.Reader)
	require.ErrorIs(s.t, err, os.ErrDeadlineExceeded)
	require.Contains(s.t, drain(3, "--timeout", "6s"), "a transfer or a request may be under way")
	require.NoError(s.t, local.Close())

	h1.frontend = h1.Addr6()
	remote := s.mustDial(h1)
	require.Contains(s.t, drain(1), "addrs: [eth0]")
	require.Contains(s.t, h1.drain("--service", "web"), "warning")
	h1.awaitFinding("address", "bad", h1.Addr6().String())
	require.NoError(s.t, remote.Close())

	h1.frontend = h1.Addr4()
	require.Equal(s.t, map[string]int{"h2": 8}, s.countServers(h1, 8), "the drain goes on")
}
