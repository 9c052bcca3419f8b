package endtoend

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// oldBalancer keeps each user on one server by a cookie. Each request has a connection of its own to the server.
const oldBalancer = `listen web
	bind :80
	mode http
	balance roundrobin
	option httpclose
	cookie server insert indirect
	timeout connect 25s
	timeout client 25s
	timeout server 25s
	server h1 198.51.100.1:80 cookie h1
	server h2 198.51.100.2:80 cookie h2
	server h3 198.51.100.3:80 cookie h3
`

// A migration is a site whose users still dial HAProxy.
type migration struct {
	*site
	proxy     machine
	haproxy   *lab.Process
	dns       []netip.Addr // the addresses of the site's name
	users     []*user      // those who have a session
	arrivals  int          // how many users there have been
	redirects int          // the visits that a host has passed on to a peer
}

// A user has a session in the memory of one server.
type user struct {
	client  int          // see connectAs
	addrs   []netip.Addr // what DNS has answered
	cookies []*http.Cookie
	server  string
	visits  int
}

func newMigration(t *testing.T, datapath string) *migration {
	lab.Require(t)
	haproxy := skip.Without(t, "haproxy")
	t.Parallel()
	m := &migration{site: newSite(t, 3, datapath)}
	m.addClients()
	for _, h := range m.hosts {
		sayName := func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, h.Name()) }
		h.serveHTTP(":80", sayName, (*httptest.Server).Start)
	}
	m.proxy = m.addNeighbour()
	m.proxy.shell("ip route add default via 198.51.100.254")
	file := filepath.Join(t.TempDir(), "haproxy.cfg")
	require.NoError(t, os.WriteFile(file, []byte(oldBalancer), 0o600))
	m.haproxy = m.proxy.SpawnForTest(t, exec.Command(haproxy, "-db", "-f", file))
	await(t, "HAProxy listens", func() (string, bool) {
		_, err := m.proxy.get("http://127.0.0.1/")
		return fmt.Sprint(err, m.haproxy.Output()), err == nil
	})
	m.dns = []netip.Addr{m.proxy.Addr4()}
	for range 9 {
		m.admitUser()
	}
	return m
}

// admitUser lets a new user look up the name, and begin a session.
func (m *migration) admitUser() {
	u := &user{client: m.arrivals % clients, addrs: m.dns}
	m.arrivals++
	m.users = append(m.users, u)
	u.server = m.visit(u)
}

// visit makes one request, at the user's next address, and returns the server that has answered.
func (m *migration) visit(u *user) (server string) {
	t := m.t
	to := u.addrs[(u.client+u.visits)%len(u.addrs)]
	u.visits++
	conn, err := m.connectAs(u.client, kind{"tcp", to}, 80)
	require.NoError(t, err)
	defer conn.Close()
	request, err := http.NewRequest("GET", "http://www.example.org/", nil)
	require.NoError(t, err)
	for _, cookie := range u.cookies {
		request.AddCookie(cookie)
	}
	require.NoError(t, request.Write(conn))
	response, err := http.ReadResponse(bufio.NewReader(conn), request)
	require.NoError(t, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode)
	u.cookies = append(u.cookies, response.Cookies()...)
	for _, h := range m.hosts {
		if h.Addr4() == to && h.Name() != string(body) {
			m.redirects++
		}
	}
	return string(body)
}

// visitAll lets each user make a request, and returns how many have lost their sessions. These begin new ones.
func (m *migration) visitAll() (lost int) {
	for _, u := range m.users {
		if server := m.visit(u); server != u.server {
			u.server = server
			lost++
		}
	}
	return lost
}

// carryOn lets the oldest user leave and a new one come, and requires that all keep their sessions.
func (m *migration) carryOn(when string) {
	m.t.Helper()
	m.users = m.users[1:]
	m.admitUser()
	require.Zero(m.t, m.visitAll(), "sessions that were lost %s", when)
}

// readServices returns the services of the guide's first step, with the address of this site's proxy.
func (m *migration) readServices() string {
	section := readSection(m.t, "../../../docs/MIGRATING.md", "From a running proxy to carom")
	services := mustMatch(m.t, `(?m)^ +services: (\[.*\])$`, section)
	return strings.Replace(services[1], "192.0.2.5", m.proxy.Addr4().String(), 1)
}

func withoutDirect(services string) string {
	return regexp.MustCompile(`, direct: \[.*?\]`).ReplaceAllString(services, "")
}

func TestGuideFromHAProxy(t *testing.T) {
	t.Parallel()
	for _, datapath := range datapaths {
		t.Run(datapath, func(t *testing.T) {
			m := newMigration(t, datapath)
			services := m.readServices()
			m.configureAll("services", services)
			for _, h := range m.hosts {
				h.follow("carom check && systemctl start carom")
				m.carryOn("while the routers start")
			}
			m.startRouters()
			m.awaitChoice("web")
			m.carryOn("beside the routers")

			m.dns = []netip.Addr{m.host(1).Addr4(), m.host(2).Addr4(), m.host(3).Addr4()}
			for range 4 {
				m.carryOn("while some users still have the proxy's address")
			}
			for _, u := range m.users {
				u.addrs = m.dns
			}
			m.visitAll() // Those who change from the proxy during a session may lose it, but only once.
			m.carryOn("after all have left the proxy")

			require.NoError(t, m.haproxy.Cmd.Process.Kill())
			m.configureAll("services", withoutDirect(services))
			for _, h := range m.hosts {
				h.follow("systemctl reload carom")
				m.carryOn("while the proxy is retired")
			}
			require.Positive(t, m.redirects)
		})
	}
	t.Run("control without direct", func(t *testing.T) {
		m := newMigration(t, bpf)
		m.configureAll("services", withoutDirect(m.readServices()))
		m.startRouters()
		m.awaitChoice("web")
		await(t, "the proxy's users lose sessions", func() (string, bool) { return "", m.visitAll() > 0 })
	})
}
