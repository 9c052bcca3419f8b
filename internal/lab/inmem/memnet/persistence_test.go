package memnet

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/inmem/netstack"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/node/access"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A clientGroup is clients with addresses of their own, who dial another machine each time, as they do behind
// round-robin DNS.
type clientGroup struct {
	*testbed
	t     *testing.T
	stack *netstack.Host
	addrs []netip.Addr
	// dialled are the machines that the DNS lists, and visits counts how often the clients have looked them up.
	dialled []*machine
	visits  int
}

// withClients runs a test with three machines, whose service is changed by a function.
func withClients(t *testing.T, edit func(*machine, *node.Service), test func(*clientGroup)) {
	synctest.Test(t, func(t *testing.T) {
		c := &clientGroup{testbed: newTestbed(t, 3), t: t}
		c.dialled = c.machines
		c.configure = func(m *machine, cfg *node.Config) { edit(m, &cfg.Services[0]) }
		for i := range 30 {
			c.addrs = append(c.addrs, netip.AddrFrom4([4]byte{198, 18, 3, byte(i + 1)}))
		}
		wire, stack := c.join("crowd", nil, c.addrs...)
		for _, a := range c.addrs {
			must(wire.Add(a))
		}
		c.stack = stack
		c.run(func() {
			ctx, cancel := context.WithCancel(context.Background())
			defer cancel()
			c.running.Go(func() { must(stack.Run(ctx)) })
			time.Sleep(4 * time.Second)
			test(c)
		})
	})
}

// connect opens a connection from each client, all at once. It returns the names of their hosts, with a dash for one
// that has failed.
func (c *clientGroup) connect() (hosts string, closeAll func()) {
	names, conns := make([]byte, len(c.addrs)), make([]net.Conn, len(c.addrs))
	ctx, cancel := context.WithTimeout(context.Background(), 2*dialFor)
	defer cancel()
	var dialling sync.WaitGroup
	c.visits++
	for i, a := range c.addrs {
		entry := c.dialled[(i+c.visits)%len(c.dialled)]
		dialling.Go(func() {
			names[i] = '-'
			conn, err := c.stack.Dial(ctx, netip.AddrPortFrom(a, 0), netip.AddrPortFrom(entry.frontend, 80))
			if err != nil {
				return
			}
			must(conn.SetReadDeadline(time.Now().Add(2 * dialFor)))
			who := make([]byte, 2)
			if _, err := io.ReadFull(conn, who); err == nil {
				names[i] = 'a' + who[0]
			}
			conns[i] = conn
		})
	}
	dialling.Wait()
	return string(names), func() {
		for _, conn := range conns {
			if conn != nil {
				conn.Close()
			}
		}
	}
}

// visit is connect for connections that end at once.
func (c *clientGroup) visit() string {
	hosts, closeAll := c.connect()
	closeAll()
	return hosts
}

// expect does not end the test, since the machines must be stopped.
func (c *clientGroup) expect(pattern, hosts, when string) {
	c.t.Helper()
	if !regexp.MustCompile("^" + pattern + "$").MatchString(hosts) {
		c.t.Errorf("%s: the clients are at %s, not at %s\n%s", when, hosts, pattern, &c.log.text)
	}
}

// expectSpread expects that all clients are served, and by all machines.
func (c *clientGroup) expectSpread(hosts, when string) {
	c.t.Helper()
	for _, name := range []string{"a", "b", "c"} {
		c.expect("[abc]*"+name+"[abc]*", hosts, when)
	}
}

// persistFor gives the service a policy that does not choose the same host again, so that only bindings keep the clients.
func persistFor(d time.Duration) func(*machine, *node.Service) {
	return func(_ *machine, s *node.Service) {
		s.Persistence = d
		s.Policy = policies.Random{}
	}
}

// shareTime is how long the hosts may take to tell each other of a new client.
const shareTime = time.Second

// arrive is the clients' first visit. It returns when all hosts should know them.
func (c *clientGroup) arrive() string {
	first := c.visit()
	c.expectSpread(first, "at first")
	time.Sleep(shareTime)
	return first
}

// reconfigure changes the service on all machines.
func (c *clientGroup) reconfigure(edit func(*node.Service)) {
	for _, m := range c.machines {
		cfg := m.config()
		edit(&cfg.Services[0])
		must(m.node.Reconfigure(cfg))
	}
}

func (m *machine) countBoundClients() (n int) {
	for _, s := range m.node.Status().Services {
		n += s.BoundClients
	}
	return n
}

func TestHostsAgreeBeforeTheyHaveTalked(t *testing.T) {
	withClients(t, func(_ *machine, s *node.Service) { s.Persistence = time.Hour; s.Policy = nil }, func(c *clientGroup) {
		first := c.visit()
		c.expectSpread(first, "at first")
		c.expect(first, c.visit(), "at the next address")
		c.expect(first, c.visit(), "at the last address")
	})
}

func TestDryRunRedirectsNoBoundClient(t *testing.T) {
	withClients(t, persistFor(time.Hour), func(c *clientGroup) {
		c.reconfigure(func(s *node.Service) { s.Policy = policies.Stay{} })
		first := c.arrive()
		for range 4 {
			c.expect("((abc){10}|(bca){10}|(cab){10})", c.visit(), "in the dry run")
			time.Sleep(shareTime)
		}
		for _, m := range c.machines { // The dry run ends on one host after another.
			must(m.node.Reconfigure(m.config()))
			c.visit()
			time.Sleep(shareTime)
		}
		c.expect(first, c.visit(), "after the dry run")
	})
}

// Only a and c have a second address. The hash goes on preferring b for the clients that had to leave it.
func TestAddressWithoutCounterpartMovesAClientOnce(t *testing.T) {
	logtest.Expect(t, "some of a peer's addresses")
	withClients(t, func(m *machine, s *node.Service) {
		s.Persistence = time.Hour
		s.Policy = nil
		if m.name() != "b" {
			s.Addrs = append(s.Addrs, m.addr)
		}
	}, func(c *clientGroup) {
		first := c.arrive()
		secondAddrs := []*machine{{frontend: c.machines[0].addr}, {frontend: c.machines[2].addr}}
		c.dialled = secondAddrs
		moved := c.visit()
		c.expect(strings.ReplaceAll(first, "b", "[ac]"), moved, "at a second address")
		for range len(c.machines) {
			time.Sleep(shareTime)
			c.dialled = c.machines
			c.expect(moved, c.visit(), "back at a first address")
			c.dialled = secondAddrs
			c.expect(moved, c.visit(), "at a second address again")
		}
	})
}

func TestDrainKeepsBoundClients(t *testing.T) {
	const persistence = 8 * time.Second
	withClients(t, persistFor(persistence), func(c *clientGroup) {
		first := c.arrive()
		drained := c.machines[2]
		drained.node.Drain(node.StopServing)
		for range 3 {
			time.Sleep(persistence / 2)
			c.expect(first, c.visit(), "while c drains")
		}
		c.expect(fmt.Sprint(strings.Count(first, "c")), fmt.Sprint(drained.countBoundClients()), "by c's count")
		time.Sleep(persistence * 3 / 2)
		c.expect("0", fmt.Sprint(drained.countBoundClients()), "when they have been away, by c's count")
		c.expect("[ab]+", c.visit(), "when they come back")
	})
}

func TestSomeDrainsMoveBoundClients(t *testing.T) {
	for name, drain := range map[string]node.Drain{
		"force": node.StopServing | node.MoveBoundClients,
		"keep":  node.StopServing | node.StopRedirecting,
	} {
		t.Run(name, func(t *testing.T) {
			withClients(t, persistFor(time.Hour), func(c *clientGroup) {
				first := c.arrive()
				c.machines[2].node.Drain(drain)
				time.Sleep(time.Second / 10)
				c.expect("0", fmt.Sprint(c.machines[2].countBoundClients()), "by c's count")
				c.dialled = c.machines[:2]
				second := c.visit()
				c.expect(strings.ReplaceAll(first, "c", "[ab]"), second, "while c drains")
				c.expect(second, c.visit(), "at the other address")

				c.dialled = c.machines[2:]
				atDrained := map[string]string{"force": second, "keep": "c+"}[name]
				c.expect(atDrained, c.visit(), "at c's own address")
				c.machines[2].node.Drain(0)
				time.Sleep(shareTime)
				c.expect(second, c.visit(), "after the drain")
			})
		})
	}
}

func TestPersistenceLastsWhileOpenAndAfterwards(t *testing.T) {
	const persistence = 8 * time.Second
	withClients(t, persistFor(persistence), func(c *clientGroup) {
		first, closeAll := c.connect()
		c.expectSpread(first, "at first")
		time.Sleep(3 * persistence)
		closeAll()
		time.Sleep(persistence - time.Second/10)
		c.expect(first, c.visit(), "before the time is over")
		router, err := access.Inspector(c.machines[0].node).Source()
		must(err)
		host, _ := router.BoundTo(dpr.TCP, c.addrs[0], netip.AddrPortFrom(c.machines[0].frontend, 80))
		c.expect(first[:1], host, "according to BoundTo")
		time.Sleep(persistence + 20*time.Second) // an entry host learns late that a connection has finished closing
		if c.visit() == first {
			c.t.Error("the clients are bound for ever")
		}
	})
}

func TestNewPersistenceBindsOpenConnections(t *testing.T) {
	withClients(t, persistFor(0), func(c *clientGroup) {
		first, closeAll := c.connect()
		defer closeAll()
		time.Sleep(3 * time.Second) // until the sockets have confirmed them
		c.reconfigure(func(s *node.Service) { s.Persistence = time.Hour })
		time.Sleep(2 * shareTime)
		c.expect(first, c.visit(), "after Reconfigure")
	})
}

func TestPersistenceSurvivesRestarts(t *testing.T) {
	withClients(t, persistFor(time.Hour), func(c *clientGroup) {
		first := c.arrive()
		c.dialled = c.machines[:1] // In memory, a host without a router serves whoever dials it.
		for _, m := range c.machines[1:] {
			m.stopRouter()
			var visiting sync.WaitGroup
			visiting.Go(func() { time.Sleep(time.Second / 10); c.expect(first, c.visit(), "while "+m.name()+" restarts") })
			time.Sleep(time.Second)
			m.startRouter()
			visiting.Wait()
			time.Sleep(3 * time.Second)
		}
		c.machines[0].stopRouter()
		c.machines[0].startRouter()
		c.visit() // too early for some
		time.Sleep(3 * time.Second)
		c.dialled = c.machines
		c.expect(first, c.visit(), "after the entry host's restart")

		_, closeAll := c.connect()
		defer closeAll()
		time.Sleep(3 * time.Second)
		c.restartAll(0)
		c.expect(first, c.visit(), "with open connections, after all have restarted")
	})
}

// The file is read when its node joins. What is chosen for a client before that must not last.
func TestEarlyClientsReturnToTheirSavedHosts(t *testing.T) {
	skip.Long(t, "it restarts whole clusters for a second")
	dir := t.TempDir()
	withClients(t, persistFor(time.Hour), func(c *clientGroup) {
		configure := c.configure
		c.configure = func(m *machine, cfg *node.Config) {
			configure(m, cfg)
			cfg.PersistenceFile = filepath.Join(dir, m.name())
		}
		c.restartAll(0)
		first := c.arrive()
		for early := time.Duration(0); early < 1500*time.Millisecond; early += 300 * time.Millisecond {
			time.Sleep(30 * time.Second) // until no flow is left to restore
			c.replaceRouters(0)
			time.Sleep(early)
			c.visit()
			time.Sleep(4 * time.Second)
			c.expect(first, c.visit(), "after the file was read")
		}
	})
}

// restartAll stops all routers, starts them after a pause, and waits until they have joined.
func (c *clientGroup) restartAll(pause time.Duration) {
	c.replaceRouters(pause)
	time.Sleep(4 * time.Second)
}

func (c *clientGroup) replaceRouters(pause time.Duration) {
	for _, m := range c.machines {
		m.stopRouter()
	}
	time.Sleep(pause)
	for _, m := range c.machines {
		m.startRouter()
	}
}

func TestPersistenceSurvivesTakeover(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	withClients(t, persistFor(time.Hour), func(c *clientGroup) {
		first := c.arrive()
		c.machines[0].powerOff()
		time.Sleep(5 * time.Second)
		second := c.visit()
		c.expect(strings.ReplaceAll(first, "a", "[bc]"), second, "after the takeover")
		c.machines[0].boot()
		c.machines[0].startRouter()
		time.Sleep(6 * time.Second)
		c.expect(second, c.visit(), "after the return")
	})
}

// failingChecks gives each machine a check, which fails while its name is in a text.
type failingChecks struct{ names atomic.Value }

func (f *failingChecks) add(m *machine, s *node.Service) {
	s.Check = func(netip.AddrPort) health.Check {
		return func(context.Context) error {
			if names, _ := f.names.Load().(string); strings.Contains(names, m.name()) {
				return io.EOF
			}
			return nil
		}
	}
}

func (f *failingChecks) fail(names string) {
	f.names.Store(names)
	time.Sleep(5 * time.Second)
}

func TestPersistenceYields(t *testing.T) {
	logtest.Expect(t, logtest.ServerDown)
	var checks failingChecks
	withClients(t, func(m *machine, s *node.Service) { s.Persistence = time.Hour; checks.add(m, s) }, func(c *clientGroup) {
		first := c.arrive()
		checks.fail("b")
		second := c.visit()
		c.expect(strings.ReplaceAll(first, "b", "[ac]"), second, "while b is unhealthy")
		checks.fail("")
		c.expect(second, c.visit(), "when b is healthy again")
	})
}

func TestBackupHostsAndRefusal(t *testing.T) {
	logtest.Expect(t, logtest.ServerDown)
	var checks failingChecks
	withClients(t, func(m *machine, s *node.Service) {
		s.Backup, s.RefuseIfNoneHealthy = []string{"c", "a"}, true
		checks.add(m, s)
	}, func(c *clientGroup) {
		c.dialled = c.machines[:1]
		for _, step := range [][2]string{{"", "b+"}, {"b", "c+"}, {"bc", "a+"}, {"abc", "-+"}, {"a", "b+"}} {
			checks.fail(step[0])
			c.expect(step[1], c.visit(), "with the checks of "+step[0]+" failing")
		}
		c.machines[0].stopRouter()
		c.machines[0].startRouter()
		time.Sleep(time.Second / 10)
		c.expect("b+", c.visit(), "while the router of an unhealthy host joins")
	})
}
