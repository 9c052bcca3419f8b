package endtoend

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/miekg/dns"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// replaceServices restarts the routers with other services.
func (s *site) replaceServices(old, replacement string) {
	s.stopRouters(unix.SIGTERM)
	for _, h := range s.hosts {
		h.config["services"] = strings.ReplaceAll(h.config["services"], old, replacement)
	}
	s.startRouters()
}

// awaitListener waits until a port of the host accepts connections.
func (h *host) awaitListener(port int) {
	await(h.t, fmt.Sprint(h.Name(), " listens at ", port), func() (string, bool) {
		c, err := h.DialContext(h.t.Context(), "tcp", fmt.Sprint("127.0.0.1:", port))
		return fmt.Sprint(err), err == nil && c.Close() == nil
	})
}

// countEach returns how often each word occurs.
func countEach(words []string) map[string]int {
	counts := make(map[string]int)
	for _, word := range words {
		counts[word]++
	}
	return counts
}

// startNameServer answers all queries at the clients' router with the hosts' IPv4 addresses, in rotating order.
func (s *site) startNameServer() {
	socket := s.nat.ListenPacketForTest(s.t, "udp", "192.168.1.1:53")
	var queries atomic.Int32
	answer := func(w dns.ResponseWriter, query *dns.Msg) {
		reply := new(dns.Msg).SetReply(query)
		head := dns.RR_Header{Name: query.Question[0].Name, Rrtype: dns.TypeA, Class: dns.ClassINET}
		first := int(queries.Add(1))
		for i := range s.hosts {
			h := s.hosts[(first+i)%len(s.hosts)]
			reply.Answer = append(reply.Answer, &dns.A{Hdr: head, A: h.Addr4().AsSlice()})
		}
		_ = w.WriteMsg(reply) // The client asks again.
	}
	go dns.ActivateAndServe(nil, socket, dns.HandlerFunc(answer)) // until the socket is closed
}

// Each request of a Socket.IO session must reach the same server, although each looks the name up again.
// Run it as root:
//
//	npm install --prefix /tmp/socketio socket.io@4 socket.io-client@4
//	CAROM_LONG=1 CAROM_SOCKET_IO=/tmp/socketio/node_modules go test -v -run SocketIO ./internal/lab/endtoend
func TestSocketIO(t *testing.T) {
	t.Parallel()
	lab.Require(t)
	modules := skip.Unset(t, "CAROM_SOCKET_IO", "give a folder node_modules with socket.io and socket.io-client")
	node := "env NODE_PATH=" + modules + " " + skip.Without(t, "node") + " testdata/socketio.js "
	const name = "www.example.org"
	openSessions := func(s *site, name, how string) map[string]int {
		s.awaitChoice("web")
		servers := countEach(strings.Fields(s.client.shell(node + fmt.Sprintf("dial http://%s $(seq -f 192.168.1.%%g 100 %d)", name, 99+clients))))
		s.t.Logf("%s: %d of %d sessions have worked: %v", how, clients-servers["failed"], clients, servers)
		return servers
	}
	situation{
		name: "sessions", noNAT: true,
		arrange: func(s *site) {
			s.addClients()
			s.startNameServer()
			s.configureAll("services", "[{name: web, port: 80, persistence: 5m}]")
			for _, h := range s.hosts {
				h.listen = ""
				h.shellInBackground("exec " + node + "serve " + h.Name())
				h.awaitListener(80)
			}
		},
		play: func(s *site) {
			if s.control {
				require.Equal(s.t, map[string]int{"h1": clients}, openSessions(s, "198.51.100.1", "without routers, by address"))
				require.Greater(s.t, openSessions(s, name, "without routers")["failed"], clients/2)
				return
			}
			servers := openSessions(s, name, "with persistence")
			require.Equal(s.t, clients, servers["h1"]+servers["h2"]+servers["h3"])
			require.GreaterOrEqual(s.t, min(servers["h1"], servers["h2"], servers["h3"]), clients/10)
			s.replaceServices(", persistence: 5m", "")
			require.NotZero(s.t, openSessions(s, name, "without persistence")["failed"])
		},
	}.run(t)
}

// A database is PostgreSQL with a replica at h1, which clients dial, and the primary at h2. Port 5432 is for the
// primary alone. Port 5433 leads to the same servers, and is for both.
type database struct {
	*site
	bin string
}

// A query is cancelled by a second connection, which must reach the same server.
func TestPostgreSQL(t *testing.T) {
	t.Parallel()
	lab.Require(t)
	bin := findPostgreSQL(t)
	situation{
		// Without persistence, h2 may get only the requests to cancel, to which no server replies.
		name: "primary-and-replica", warns: []string{logtest.ServerDown, "server-ejected"}, hosts: 2, noNAT: true,
		arrange: func(s *site) { database{s, bin}.start() },
		play:    func(s *site) { database{s, bin}.play() },
	}.run(t)
}

// findPostgreSQL returns the folder of PostgreSQL's programs. Debian keeps them out of the path.
func findPostgreSQL(t *testing.T) string {
	t.Helper()
	if servers, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres"); len(servers) > 0 { // the pattern is valid
		return filepath.Dir(servers[0])
	}
	return filepath.Dir(skip.Without(t, "postgres"))
}

// asNobody returns a call of one of PostgreSQL's programs, which do not run as root.
func (d database) asNobody(program string, arguments ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(d.bin, program), arguments...)
	cmd.Dir, cmd.SysProcAttr = "/", &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 65534, Gid: 65534}}
	return cmd
}

func (d database) start() {
	d.addClients()
	for _, h := range []*host{d.host(2), d.host(1)} {
		data, check := filepath.Join(h.dir, "data"), filepath.Join(h.dir, "is-primary")
		create := d.asNobody("initdb", "-N", "-A", "trust", "-U", "postgres", data)
		if h.number == 1 {
			create = d.asNobody("pg_basebackup", "-h", "198.51.100.2", "-U", "postgres", "-c", "fast", "-N", "-R", "-D", data)
		}
		out, status := h.execute(create)
		require.Zero(d.t, status, out)
		h.shell("printf 'host %s all all trust\\n' all replication >>" + data + "/pg_hba.conf")
		server := d.asNobody("postgres", "-D", data, "-k", "", "-h", "0.0.0.0", "-F", "-c", "shared_buffers=1MB")
		require.NoError(d.t, h.Start(server))
		d.t.Cleanup(func() {
			_ = server.Process.Signal(unix.SIGQUIT) // it may have ended already
			_ = server.Wait()
		})
		await(d.t, "PostgreSQL is ready", func() (string, bool) {
			out, status := h.execute(d.asNobody("pg_isready", "-h", "127.0.0.1", "-U", "postgres"))
			return out, status == 0
		})
		h.shell("nft 'table ip ports { chain in { type nat hook prerouting priority dstnat; tcp dport 5433 redirect to :5432; }; }'")
		script := `[ "$(` + d.bin + `/psql -XAt -h "${1%:*}" -U postgres -c 'select pg_is_in_recovery()')" = f ]`
		require.NoError(d.t, os.WriteFile(check, []byte("#!/bin/sh\n"+script+"\n"), 0o755))
		h.listen = ""
		h.config["services"] = "[{name: write, port: 5432, check: " + check + ", refuse_if_none_healthy: yes}, " +
			"{name: read, port: 5433, policy: rr, persistence: 5m}]"
	}
}

func (d database) play() {
	if d.control {
		require.Equal(d.t, map[string]int{"replica": clients, "cancelled": clients}, d.cancelQueries("5432", "without routers"))
		return
	}
	d.host(1).awaitLine("status", "h1 gets no new connections of write")
	require.Equal(d.t, map[string]int{"primary": clients, "cancelled": clients}, d.cancelQueries("5432", "for writing"))

	d.awaitChoice("read")
	reads := d.cancelQueries("5433", "for reading, with persistence")
	require.Equal(d.t, clients, reads["cancelled"])
	require.Positive(d.t, min(reads["primary"], reads["replica"]))
	d.replaceServices(", persistence: 5m", "")
	d.awaitChoice("read")
	require.Less(d.t, d.cancelQueries("5433", "for reading, without persistence")["cancelled"], clients)

	d.host(2).shell("echo false >>" + filepath.Join(d.host(2).dir, "is-primary"))
	d.host(1).awaitLine("status", "h2 gets no new connections of write from h1")
	require.Equal(d.t, map[string]int{"refused": clients}, d.cancelQueries("5432", "for writing, without a primary"))
}

// cancelQueries lets each client begin a slow query and press Ctrl-C. It counts where they were, and what happened.
func (d database) cancelQueries(port, how string) map[string]int {
	const query = `do $$ begin
		raise notice 'at the %', case when pg_is_in_recovery() then 'replica' else 'primary' end; perform pg_sleep(10); end $$`
	var messages strings.Builder
	var outputs []io.Reader
	for client := range clients {
		d.client.shell(fmt.Sprint("ip route replace default via 192.168.1.1 src 192.168.1.", 100+client))
		psql := d.asNobody("psql", "-X", "-h", "198.51.100.1", "-p", port, "-U", "postgres", "-c", query)
		pipe, err := psql.StderrPipe()
		require.NoError(d.t, err)
		require.NoError(d.t, d.client.Start(psql))
		defer psql.Wait()
		output := bufio.NewReader(pipe)
		for range 2 { // the notice, and that the request to cancel was sent
			line, _ := output.ReadString('\n')
			messages.WriteString(line)
			if strings.Contains(line, "NOTICE") {
				require.NoError(d.t, psql.Process.Signal(unix.SIGINT))
			}
		}
		outputs = append(outputs, output)
	}
	_, err := io.Copy(&messages, io.MultiReader(outputs...))
	require.NoError(d.t, err)
	counts := make(map[string]int)
	for what, text := range map[string]string{
		"primary": "at the primary", "replica": "at the replica", "cancelled": "due to user request", "refused": "Connection refused",
	} {
		if n := strings.Count(messages.String(), text); n > 0 {
			counts[what] = n
		}
	}
	d.t.Logf("%s: of %d queries: %v", how, clients, counts)
	return counts
}
