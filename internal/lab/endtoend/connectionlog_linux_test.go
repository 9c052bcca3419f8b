package endtoend

import (
	"fmt"
	"maps"
	"net"
	"regexp"
	"strings"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// An operator wants to know afterwards where each client was served. h3's server lacks a port, so it refuses SYNs there.
var connectionLog = situation{
	name: "connection-log", noNAT: true, needsRouters: true,
	warns: []string{"event=quic-unlisted"}, // the lab's servers also listen for UDP
	arrange: func(s *site) {
		s.addClients()
		const logged = bothFamilies + `, log_connections: yes, direct: [192.168.1.100, "2001:db8:3:100::1"]}`
		s.configureAll("services", "[{name: web, port: [80, 81], policy: rr, "+logged+
			", {name: game, protocol: udp, port: 80, policy: rr, "+logged+
			", {name: shop, port: 446, persistence: 1m, "+logged+
			", {name: gone, port: 444, refuse_if_none_healthy: yes, "+logged+
			", {name: quiet, port: 445}]")
		for _, h := range s.hosts {
			h.startServer(h.Name(), ":446")
			h.startServer(h.Name(), ":445")
		}
		for _, h := range s.hosts[:2] {
			h.startServer(h.Name(), ":81")
		}
	},
	play: logAllKinds,
}

// A client with few ports makes many connections, so that the kernel passes many SYNs by itself.
var connectionLogAtScale = situation{
	name: "connection-log-at-scale", noNAT: true, heavy: true, needsRouters: true,
	arrange: func(s *site) {
		s.configureAll("services", "[{name: web, port: 80, log_connections: yes}]")
		s.client.shell("echo 40000 40499 >/proc/sys/net/ipv4/ip_local_port_range")
	},
	play: func(s *site) {
		h1 := s.host(1)
		want := make(map[string]int)
		for i := range 10_000 {
			c, err := s.dial(h1)
			require.NoError(s.t, err)
			want[describeConnection(c, c.server)]++
			if i%1000 == 0 { // h1's load changes, so that it keeps some clients and redirects others
				s.t.Cleanup(func() { c.Close() })
				continue
			}
			require.NoError(s.t, c.closeByServer())
		}
		require.Zero(s.t, h1.readMetric("carom_connection_log_dropped_total"))
		got, reasons := h1.finishConnectionLog()
		s.t.Log(reasons)
		require.Equal(s.t, want, got)
	},
}

func describeConnection(c net.Conn, server string) string {
	return fmt.Sprintf("client=%v frontend=%v host=%s", c.LocalAddr(), c.RemoteAddr(), server)
}

// finishConnectionLog stops a router, and counts its records by their connections and by their reasons.
func (h *host) finishConnectionLog() (connections, reasons map[string]int) {
	router := h.router
	h.stopRouter(unix.SIGTERM)
	connections, reasons = make(map[string]int), make(map[string]int)
	record := regexp.MustCompile(`msg=connection service=\S+ (.*) reason=(\S+)`)
	for _, match := range record.FindAllStringSubmatch(router.Output(), -1) {
		connections[match[1]]++
		reasons[match[2]]++
	}
	return connections, reasons
}

func logAllKinds(s *site) {
	h1 := s.host(1)
	want := make(map[string]int)
	dial := func(client int, k kind, port uint16) *connection {
		c := s.dialAs(client, k, port)
		want[describeConnection(c, c.server)]++
		return c
	}
	tcp := kind{"tcp", h1.Addr4()}
	for _, k := range []kind{tcp, {"tcp", h1.Addr6()}, {"udp", h1.Addr4()}, {"udp", h1.Addr6()}} {
		for _, server := range []string{"h1", "h2", "h3"} {
			await(s.t, server+" serves", func() (string, bool) { return "", dial(1, k, 80).server == server })
		}
		dial(0, k, 80)
	}
	for range 6 {
		dial(1, tcp, 81)
		dial(2, tcp, 446)
	}
	require.NotContains(s.t, h1.mustCarom("status"), "REFUSED")
	_, err := s.connectAs(3, tcp, 444)
	require.ErrorIs(s.t, err, unix.ECONNREFUSED)
	require.Contains(s.t, h1.mustCarom("status"), "REFUSED")
	require.Contains(s.t, s.host(2).mustCarom("explain", "192.168.1.103"), "was refused")

	// This service is not logged, but explained. With BPF, the kernel serves some of its clients by itself.
	const unlogged = 20
	for range unlogged {
		require.NoError(s.t, s.dialAs(4, tcp, 445).closeByServer())
	}
	require.Equal(s.t, unlogged, strings.Count(h1.mustCarom("explain", "--limit", "0", "192.168.1.104"), "served by h"))

	got, reasons := h1.finishConnectionLog()
	maps.DeleteFunc(got, func(line string, _ int) bool { return strings.HasSuffix(line, `:444 host=""`) })
	require.Equal(s.t, want, got)
	require.Equal(s.t, 4, reasons["direct"], reasons)
	require.Equal(s.t, 5, reasons["bound"], reasons)
	require.Equal(s.t, 1, reasons["refused"], reasons)
	require.Positive(s.t, reasons["redispatched"], reasons)
}
