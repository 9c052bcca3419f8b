//go:build linux

package launch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
)

const (
	// StartTimeout is how long anything may take to be ready on a busy machine.
	StartTimeout = 30 * time.Second
	// stopGrace is how long a child may take to end before it is killed.
	stopGrace    = 5 * time.Second
	pollInterval = 20 * time.Millisecond
	self         = "/proc/self/exe"
)

// Config describes a cluster.
type Config struct {
	// Hosts is the number of hosts that can run a router. They are called h1, h2 and so on.
	Hosts int
	// Port returns the interface of the i-th host, counting from 0.
	Port func(i int) lab.Port
	// Sysctls are set on these hosts, and on those of [Cluster.AddHost].
	Sysctls map[string]string
	// Program is another build of this program that runs the routers. By default this one does.
	Program string
}

// A Cluster is a lab with the processes in it. Only one goroutine at a time may change it.
type Cluster struct {
	*lab.Lab
	// Hosts are the hosts of Config.Hosts.
	Hosts []*lab.Host
	// Routers has the last router that was started on each of them, or nil.
	Routers []*Child

	ctx      context.Context
	cfg      Config
	children []*Child // all that were not stopped
}

// New creates a cluster's hosts, on which nothing runs yet. Methods that wait return when ctx is done. The
// cluster must be closed.
func New(ctx context.Context, cfg Config) (*Cluster, error) {
	l, err := lab.New()
	if err != nil {
		return nil, err
	}
	c := &Cluster{Lab: l, Routers: make([]*Child, cfg.Hosts), ctx: ctx, cfg: cfg}
	for i := range cfg.Hosts {
		h, err := c.AddHost(fmt.Sprint("h", i+1), cfg.Port(i))
		if err != nil {
			return nil, errors.Join(err, l.Close())
		}
		c.Hosts = append(c.Hosts, h)
	}
	return c, nil
}

// AddHost adds a host that is not in Hosts, such as a client.
func (c *Cluster) AddHost(name string, p lab.Port) (*lab.Host, error) {
	h, err := c.AddHostWithPorts(name, p)
	for key, value := range c.cfg.Sysctls {
		if err == nil {
			err = h.SetSysctl(key, value)
		}
	}
	return h, err
}

// StartRouters starts a router on each host, and waits until all are ready.
func (c *Cluster) StartRouters(role func(i int) Role) error {
	for i := range c.Hosts {
		if err := c.StartRouter(i, role(i)); err != nil {
			return err
		}
	}
	return c.AwaitReady(c.Routers...)
}

// StartRouter starts the i-th host's router, and does not wait for it.
func (c *Cluster) StartRouter(i int, r Role) (err error) {
	c.Routers[i], err = c.startRole(cmp.Or(c.cfg.Program, self), c.Hosts[i], r)
	return err
}

// Spawn starts a child with a role, and does not wait for it.
func (c *Cluster) Spawn(h *lab.Host, r Role) (*Child, error) { return c.startRole(self, h, r) }

// Start starts a child with a role, and waits until it is ready.
func (c *Cluster) Start(h *lab.Host, r Role) (*Child, error) {
	child, err := c.Spawn(h, r)
	if err != nil {
		return nil, err
	}
	if err := c.AwaitReady(child); err != nil {
		_ = c.Stop(child, syscall.SIGKILL) // err has its error
		return nil, err
	}
	return child, nil
}

// Run runs a child with a role until it ends. It decodes the last report into result, unless that is nil.
func (c *Cluster) Run(h *lab.Host, r Role, result any) (*Child, error) {
	child, err := c.Spawn(h, r)
	if err != nil {
		return nil, err
	}
	select {
	case <-child.Ended():
	case <-c.ctx.Done():
	}
	_ = c.Stop(child, syscall.SIGKILL) // Wait returns its error
	if err := cmp.Or(c.ctx.Err(), child.Wait()); err != nil {
		return nil, err
	}
	if result != nil && !child.LastReport(result) {
		return nil, fmt.Errorf("%s on %s: no result", roleName(r), h.Name())
	}
	return child, nil
}

func (c *Cluster) startRole(program string, h *lab.Host, r Role) (*Child, error) {
	cmd, err := roleCommand(program, r)
	if err != nil {
		return nil, err
	}
	return c.SpawnCommand(h, cmd)
}

// SpawnCommand starts another program as a child, and does not wait for it. It sets the command's Stdout.
func (c *Cluster) SpawnCommand(h *lab.Host, cmd *exec.Cmd) (*Child, error) {
	if err := c.ctx.Err(); err != nil {
		return nil, err
	}
	child, err := spawn(h, cmd)
	if err != nil {
		return nil, err
	}
	c.children = append(c.children, child)
	return child, nil
}

// StartHAProxy starts HAProxy with a configuration, and waits until it listens on port 80.
func (c *Cluster) StartHAProxy(h *lab.Host, config string) (*Child, error) {
	return c.startServer(h, config, "haproxy", "-db", "-f", "server.conf")
}

// StartNginx starts nginx with a configuration, and waits until it listens on port 80. Relative paths in the
// configuration are in the child's Cmd.Dir.
func (c *Cluster) StartNginx(h *lab.Host, config string) (*Child, error) {
	return c.startServer(h, config, "nginx", "-g", "daemon off; pid nginx.pid; error_log stderr;", "-e", "stderr", "-p", ".", "-c", "server.conf")
}

// NginxHTTP returns a configuration for [Cluster.StartNginx] with the directives of one server on port 80.
// nginx then is a single process, which ends when its host is powered off.
func NginxHTTP(directives string) string {
	return `master_process off;
worker_rlimit_nofile 16384;
events { worker_connections 12000; }
http {
	access_log off;
	client_body_temp_path body;
	proxy_temp_path proxy;
	fastcgi_temp_path fastcgi;
	uwsgi_temp_path uwsgi;
	scgi_temp_path scgi;
	server {
		listen 80 backlog=4096;
		listen [::]:80 backlog=4096;
		` + directives + `
	}
}`
}

// startServer runs a program in a new folder, which has the configuration in server.conf.
func (c *Cluster) startServer(h *lab.Host, config, program string, args ...string) (_ *Child, err error) {
	cmd := exec.Command(program, args...)
	if cmd.Dir, err = c.TempDir(); err != nil {
		return nil, err
	}
	if err := os.WriteFile(filepath.Join(cmd.Dir, "server.conf"), []byte(config), 0o600); err != nil {
		return nil, err
	}
	child, err := c.SpawnCommand(h, cmd)
	if err != nil {
		return nil, err
	}
	return child, c.Await(StartTimeout, func() error {
		conn, err := h.DialContext(c.ctx, "tcp", "127.0.0.1:80")
		if err != nil {
			return fmt.Errorf("%s on %s does not listen: %w", program, h.Name(), err)
		}
		return conn.Close()
	})
}

// AwaitReady waits until the children have called [Ready].
func (c *Cluster) AwaitReady(children ...*Child) error {
	for _, child := range children {
		if err := c.Await(StartTimeout, func() error {
			if !child.inbox.isReady() {
				return fmt.Errorf("%s on %s is not ready", child.Cmd.Args[0], child.host.Name())
			}
			return nil
		}); err != nil {
			return err
		}
	}
	return nil
}

// Await calls try until it succeeds. It gives up after the timeout, or as soon as a child has failed.
func (c *Cluster) Await(timeout time.Duration, try func() error) error {
	deadline := time.Now().Add(timeout)
	for {
		err := try()
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("after %v: %w", timeout, err)
		}
		if err := cmp.Or(c.Sleep(pollInterval), c.Check()); err != nil {
			return err
		}
	}
}

// Check returns the error of the first child that has failed and was not stopped.
func (c *Cluster) Check() error {
	for _, child := range c.children {
		if child.HasEnded() && child.Wait() != nil {
			return child.Wait()
		}
	}
	return nil
}

// Context returns the context that the cluster was created with.
func (c *Cluster) Context() context.Context { return c.ctx }

// Sleep waits for a duration. It returns an error if the cluster's context is done earlier.
func (c *Cluster) Sleep(d time.Duration) error { return sleep(c.ctx, d) }

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
	return ctx.Err()
}

// Stop ends a child with a signal; see [lab.Process.Stop].
func (c *Cluster) Stop(child *Child, sig syscall.Signal) error {
	return c.stopIf(sig, func(other *Child) bool { return other == child })
}

// Kill kills all children. That is faster than Close if there are many routers.
func (c *Cluster) Kill() {
	_ = c.stopIf(syscall.SIGKILL, func(*Child) bool { return true }) // they have no chance to fail
}

// PowerOff is [lab.Lab.PowerOff]. The host's children do not count as failed.
func (c *Cluster) PowerOff(h *lab.Host) error {
	err := c.Lab.PowerOff(h)
	return errors.Join(err, c.stopIf(syscall.SIGKILL, func(child *Child) bool { return child.host == h }))
}

// stopIf stops some children, all at the same time. It ignores the errors of those that have ended before.
func (c *Cluster) stopIf(sig syscall.Signal, match func(*Child) bool) error {
	err := lab.InParallel(len(c.children), func(i int) error {
		if child := c.children[i]; match(child) && !child.HasEnded() {
			return child.Stop(sig, stopGrace)
		}
		return nil
	})
	c.children = slices.DeleteFunc(c.children, match)
	return err
}

// Close stops the routers, then the other children, and closes the lab. It may be called more than once.
func (c *Cluster) Close() error {
	return errors.Join(
		c.stopIf(syscall.SIGTERM, func(child *Child) bool { return slices.Contains(c.Routers, child) }),
		c.stopIf(syscall.SIGTERM, func(*Child) bool { return true }),
		c.Lab.Close(),
	)
}
