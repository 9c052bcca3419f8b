package endtoend

import (
	"bufio"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// In these situations a server cares about the address at which a connection arrives.
var serverSituations = []situation{
	{
		// nginx has its site at "listen ADDRESS:80", and a default site at "listen 80".
		name: "nginx-listen-ip", services: webRoundRobin,
		arrange: func(s *site) {
			s.request = "GET /\r\n"
			for _, h := range s.hosts {
				h.startNginx(`server { listen 80 default_server; return 200 "default-site\n"; }
					server { listen 198.51.100.@:80; return 200 "h@ $remote_addr:$remote_port\n"; }`)
			}
		},
		play: func(s *site) { s.dialMany(s.host(1), 30, (*connection).Close) },
	},
	{
		// The server is bound to the host's address, and there is an unrelated NAT rule, as with Docker.
		name: "bound-with-nat-tcp",
		arrange: func(s *site) {
			s.shellOnAll("nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; ip saddr 172.17.0.0/16 masquerade; }; }'")
			s.listenAt("198.51.100.@:80")
		},
	},
	{
		// A port is published on one address, as by -p ADDRESS:80:8080: by DNAT, while a socket holds the port.
		name: "container-port-on-address",
		arrange: func(s *site) {
			s.shellOnAll(`nft 'table ip nat { chain in { type nat hook prerouting priority dstnat
				ip daddr 198.51.100.@ tcp dport 80 dnat to 198.51.100.@:8080; }; }'`)
			for _, h := range s.hosts {
				h.occupy("tcp", h.fillIn("198.51.100.@:80"))
				h.listen = ":8080"
			}
		},
	},
	{
		// br_netfilter applies the DNAT rule of a published port before BPF sees the packet, unless it is turned off.
		name: "published-port-on-bridge", warns: []string{"br_netfilter"}, hosts: 2,
		arrange: func(s *site) {
			_, err := os.Stat("/proc/sys/net/bridge") // the module br_netfilter makes it
			skip.Missing(s.t, err)
			useBridges(s)
			s.useContainers()
			s.configureAll("services", webRoundRobin)
			s.shellOnAll("echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables")
		},
		play: func(s *site) {
			h1 := s.host(1)
			s.awaitRedirect(h1)
			out, _ := h1.carom("check")
			require.NotContains(s.t, out, "br_netfilter")
			s.shellOnAll("echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables")
			if s.control || s.datapath == userspace {
				holdConnections(s)
				return
			}
			require.Zero(s.t, s.countRedirects(h1, 30, s.hold))
			await(s.t, "h1 counts no connection", func() (string, bool) { return "", h1.countConnections("web") == 0 })
			out, _ = h1.carom("check")
			require.Contains(s.t, out, "br_netfilter")
			h1.shell("ip addr add 192.0.2.99/32 dev eth0") // a sysctl's change is noticed only with the next resync
			h1.awaitLine("doctor", "br_netfilter", "datapath: userspace")
			s.awaitLog("br_netfilter")
		},
	},
	{
		// h1 has two addresses for a service, and h2 has one. So h1's second address has no counterpart.
		name: "addrs-do-not-correspond", hosts: 2, manual: true, services: webRoundRobin,
		arrange: func(s *site) {
			s.host(1).shell("ip addr add 198.51.100.11/24 dev eth0")
			s.host(1).config["services"] = "[{name: web, port: 80, policy: rr, addrs: [198.51.100.1, 198.51.100.11]}]"
		},
		play: func(s *site) {
			h1 := s.host(1)
			if !s.control {
				s.launchRouters()
				s.awaitRedirect(h1)
				for _, command := range []string{"status", "doctor"} {
					h1.awaitLine(command, "h1", "h2", "addrs")
				}
			}
			s.dialMany(h1, 30, s.hold)
			h1.frontend = netip.MustParseAddr("198.51.100.11")
			require.Zero(s.t, s.countRedirects(h1, 30, s.hold))
		},
	},
}

// awaitLine waits until one of carom's commands prints a line that has all the words.
func (h *host) awaitLine(command string, words ...string) {
	h.t.Helper()
	await(h.t, command+" names "+strings.Join(words, " and "), func() (string, bool) {
		out, _ := h.carom(command)
		for line := range strings.Lines(out) {
			if !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(line, word) }) {
				return out, true
			}
		}
		return out, false
	})
}

// awaitLine calls the host's awaitLine, except in the control, which has no routers.
func (s *site) awaitLine(h *host, command string, words ...string) {
	s.t.Helper()
	if !s.control {
		h.awaitLine(command, words...)
	}
}

// awaitAbsence waits until one of carom's commands succeeds, and does not print a text.
func (h *host) awaitAbsence(command, text string) {
	h.t.Helper()
	await(h.t, command+" no longer says "+text, func() (string, bool) {
		out, status := h.carom(command)
		return out, status == 0 && !strings.Contains(out, text)
	})
}

// startNginx runs nginx in place of the host's server. An @ in the sites stands for the host's number.
func (h *host) startNginx(sites string) {
	nginx, path := skip.Without(h.t, "nginx"), filepath.Join(h.dir, "nginx.conf")
	config := "daemon off; master_process off; pid " + path + ".pid; events {} http { access_log off; " + h.fillIn(sites) + " }"
	require.NoError(h.t, os.WriteFile(path, []byte(config), 0o644))
	h.listen = ""
	h.shellInBackground("exec " + nginx + " -e stderr -c " + path)
	h.awaitListener(80)
}

// A server begins with a greeting. Then it returns all that it gets, unless the first byte is quit: then it
// closes the connection. With UDP each reply begins with the greeting.
const quit = 0

func greeting(server, client string) string { return server + " " + client + "\n" }

// startServer serves TCP and UDP at an address until the test ends. It returns the listener for TCP.
func (m machine) startServer(name, address string) net.Listener {
	m.t.Helper()
	ln := m.ListenForTest(m.t, "tcp", address)
	m.serve(name, ln, m.ListenPacketForTest(m.t, "udp", address))
	return ln
}

// startServersAt starts a server on each host. An @ in the address stands for the host's number.
func (s *site) startServersAt(address string) {
	for _, h := range s.hosts {
		h.startServer(h.Name(), h.fillIn(address))
	}
}

// omitServers leaves it to a situation to start the servers.
func (s *site) omitServers() { s.listenAt("") }

// listenAt sets the address of the servers that will start. An @ in it stands for the host's number.
func (s *site) listenAt(address string) {
	for _, h := range s.hosts {
		h.listen = h.fillIn(address)
	}
}

func (m machine) serve(name string, ln net.Listener, socket net.PacketConn) {
	var serving sync.WaitGroup
	m.t.Cleanup(serving.Wait)
	m.t.Cleanup(func() { socket.Close() })
	serving.Go(func() { serveDatagrams(name, socket) })
	lab.ServeForTest(m.t.Context(), m.t, ln, func(c net.Conn) { serveConnection(name, c) })
}

func serveConnection(name string, c net.Conn) {
	_, _ = io.WriteString(c, greeting(name, c.RemoteAddr().String())) // errors show at the client
	in := bufio.NewReader(c)
	if first, err := in.Peek(1); err == nil && first[0] != quit {
		_, _ = io.Copy(c, struct{ io.Reader }{in})
	}
}

// serveDatagrams replies late, so that the requests of several flows overlap.
func serveDatagrams(name string, socket net.PacketConn) {
	request := make([]byte, 1<<16)
	for {
		n, client, err := socket.ReadFrom(request)
		if err != nil {
			return
		}
		reply := append([]byte(greeting(name, client.String())), request[:n]...)
		time.AfterFunc(10*time.Millisecond, func() { _, _ = socket.WriteTo(reply, client) })
	}
}
