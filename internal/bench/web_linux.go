package main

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
	"time"

	"github.com/carom-dpr/carom/internal/lab"
)

// Commands of sessions that the web server handles.
const (
	webRequests = 'r' // requests, one after another
	webUpgrade  = 'g' // echo after an HTTP upgrade, as with WebSockets
)

func isHTTP(kind byte) bool { return kind == webRequests || kind == webUpgrade }

// serveWeb answers with the path, or after an upgrade echoes all data.
func (s *server) serveWeb(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Served-By", string(s.Name))
	upgrade := r.Header.Get("Upgrade")
	if upgrade == "" {
		io.WriteString(w, r.URL.Path)
		return
	}
	w.Header().Set("Connection", "Upgrade")
	w.Header().Set("Upgrade", upgrade)
	w.WriteHeader(http.StatusSwitchingProtocols)
	conn, ahead, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer conn.Close()
	io.Copy(onlyWriter{conn}, onlyReader{ahead})
}

// request sends a request, checks the answer, and returns the name of the server.
func (s *session) request(path string) (byte, error) {
	upgrade, length := "", len(path)
	if s.cmd == webUpgrade {
		upgrade, length = "Connection: Upgrade\r\nUpgrade: echo\r\n", 0
	}
	if _, err := fmt.Fprintf(s.conn, "GET %s HTTP/1.1\r\nHost: carom\r\n%s\r\n", path, upgrade); err != nil {
		return 0, err
	}
	// A buffer takes nothing from later readers, since the server sends only when it is asked.
	answer, err := http.ReadResponse(bufio.NewReaderSize(s.conn, 512), nil)
	if err != nil {
		return 0, err
	}
	defer answer.Body.Close()
	body, err := io.ReadAll(answer.Body)
	if err != nil {
		return 0, err
	}
	name := answer.Header.Get("Served-By")
	if name == "" || string(body) != path[:length] {
		return 0, errWrongBytes
	}
	return name[0], nil
}

// sendUniqueRequest sends a unique request.
func (s *session) sendUniqueRequest() error {
	name, err := s.request("/" + strconv.FormatInt(time.Now().UnixNano(), 36))
	if err == nil && name != s.server {
		return errWrongBytes
	}
	return err
}

// webPort is the port where nginx reaches the web servers.
const webPort = 8080

// serveWeb starts the i-th host's server, behind nginx if there is one.
func (c *faultCluster) serveWeb(i int) error {
	r := serverRole{Name: serverName(i), Web: webPort}
	if lacks("nginx")() != "" {
		r.Web = httpPort
	}
	on := c.hosts[i]
	if c.containers {
		var err error
		if on, err = c.contain(on); err != nil {
			return err
		}
	}
	if err := c.serve(on, r); err != nil || r.Web == httpPort {
		return err
	}
	conf := filepath.Join(c.dir, c.hosts[i].Name()+".conf")
	if err := os.WriteFile(conf, fmt.Appendf(nil, nginxWeb, conf, httpPort, webPort), 0o644); err != nil {
		return err
	}
	nginx, err := startChild(on.Host, "nginx", exec.Command("nginx", "-e", "stderr", "-c", conf))
	if err != nil {
		return err
	}
	c.others = append(c.others, nginx)
	return c.awaitWeb(i, nginx)
}

// contain adds a container with the servers' published ports to a host.
func (c *faultCluster) contain(h *host) (*host, error) {
	c.containerCount++
	box, err := c.lab.AddContainer(h.Host, fmt.Sprintf("%s-%d", h.Name(), c.containerCount),
		lab.PublishedPort{Network: "tcp", Port: httpPort, To: httpPort}, lab.PublishedPort{Network: "tcp", Port: bulkPort, To: bulkPort},
		lab.PublishedPort{Network: "udp", Port: udpPort, To: udpPort})
	return &host{Host: box}, err
}

// nginxWeb has nginx be one process, which a host without power takes along.
const nginxWeb = `
daemon off;
master_process off;
pid %[1]s.pid;
worker_rlimit_nofile 16384;
events { worker_connections 12000; }
http {
	access_log off;
	keepalive_timeout 1h;
	keepalive_requests 1000000;
	server {
		listen %[2]d backlog=4096;
		listen [::]:%[2]d backlog=4096;
		location / {
			proxy_pass http://127.0.0.1:%[3]d;
			proxy_http_version 1.1;
			proxy_set_header Upgrade $http_upgrade;
			proxy_set_header Connection $http_connection;
			proxy_read_timeout 1h;
		}
	}
}
`

// awaitWeb waits until nginx listens.
func (c *faultCluster) awaitWeb(i int, nginx *child) error {
	for deadline := time.Now().Add(startTimeout); time.Now().Before(deadline); {
		conn, err := c.hosts[i].DialContext(c.ctx, "tcp", netip.AddrPortFrom(c.frontends[i], httpPort).String())
		if err == nil {
			return conn.Close()
		}
		if err := errors.Join(nginx.lives(), c.pause(10*time.Millisecond)); err != nil {
			return err
		}
	}
	return fmt.Errorf("nginx of %s does not listen after %v", c.hosts[i].Name(), startTimeout)
}
