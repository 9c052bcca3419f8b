package memnet

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A hostState is a state in which host a meets restarts. Host b is healthy, and c is a backup with a sorry server.
type hostState struct {
	name       string
	drain      node.Drain
	noWeight   bool
	unhealthy  bool
	noListener bool
	joining    bool   // the router that restarts has only just started
	standby    bool   // a fourth host is dead, and the others keep its address in service
	servers    string // the hosts that serve a's clients when all routers run
}

// run runs f in a cluster that has settled in the state.
func (s hostState) run(t *testing.T, f func(*testing.T, *testbed)) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestbed(t, map[bool]int{false: 3, true: 4}[s.standby])
		a := c.machines[0]
		a.drain = s.drain
		c.configure = func(m *machine, cfg *node.Config) {
			web := &cfg.Services[0]
			web.Backup = []string{"c"}
			if m == a && s.noWeight {
				cfg.Weight = new(0)
			}
			if m == a && (s.unhealthy || s.noListener) {
				web.Check = func(netip.AddrPort) health.Check {
					return func(context.Context) error { return errors.New("it fails") }
				}
			}
		}
		c.run(func() {
			if s.noListener {
				a.listener.Close()
			}
			<-time.After(4 * time.Second)
			if s.standby {
				c.machines[3].powerOff()
				<-time.After(30 * time.Second)
			}
			// A failure must not keep the testbed from ending its machines.
			done := make(chan struct{})
			go func() { defer close(done); f(t, c) }()
			<-done
		})
		if t.Failed() {
			t.Log(c.log.text.String())
		}
	})
}

// dialDuring dials each of the machines ten times a second, while f runs. It returns the names of the hosts that
// have served the clients of each, with "!" for a failure.
func (c *testbed) dialDuring(entries []*machine, f func()) map[string]string {
	done := make(chan struct{})
	go func() { defer close(done); f() }()
	var list []*session
	for isDone := false; !isDone; {
		for _, m := range entries {
			list = append(list, c.open(m, 'e'))
		}
		select {
		case <-done:
			isDone = true
		case <-time.After(100 * time.Millisecond):
		}
	}
	for slices.ContainsFunc(list, (*session).isOpening) {
		<-time.After(100 * time.Millisecond)
	}
	servers := make(map[string][]string)
	for _, s := range list {
		s.end()
		name := "!"
		if s.by != nil && s.broken == "" {
			name = s.by.name()
		}
		servers[s.entry.name()] = append(servers[s.entry.name()], name)
	}
	result := make(map[string]string)
	for entry, names := range servers {
		slices.Sort(names)
		result[entry] = strings.Join(slices.Compact(names), "")
	}
	return result
}

func forSeconds(n time.Duration) func() { return func() { <-time.After(n * time.Second) } }

// Whatever state a host is in, no client gets the sorry server because its router, or that of the only healthy host,
// restarts. Afterwards all is as before.
func TestRestartInEachState(t *testing.T) {
	logtest.Expect(t, logtest.ServerDown, logtest.Outage)
	for i, state := range []hostState{
		{name: "stops serving", drain: node.StopServing, servers: "b"},
		{name: "up", servers: "ab"},
		{name: "joining", joining: true, drain: node.StopServing, servers: "b"},
		{name: "stops redirecting", drain: node.StopRedirecting, servers: "a"},
		{name: "stops both", drain: node.StopServing | node.StopRedirecting, servers: "a"},
		{name: "unhealthy", unhealthy: true, servers: "b"},
		{name: "no listener", noListener: true, servers: "b"},
		{name: "weight 0", noWeight: true, servers: "b"},
		{name: "standby", standby: true, servers: "ab"},
	} {
		for restarted := range 2 {
			t.Run(fmt.Sprintf("%s/%c restarts", state.name, 'a'+restarted), func(t *testing.T) {
				if i > 0 {
					skip.Long(t, "each row plays half a minute of a cluster")
				}
				t.Parallel()
				state.run(t, func(t *testing.T, c *testbed) { state.restart(t, c, c.machines[restarted]) })
			})
		}
	}
}

func (s hostState) restart(t *testing.T, c *testbed, m *machine) {
	a := c.machines[0]
	// The pauses differ by a part of a period, so that the next router hears its peers in different orders.
	for _, how := range []struct {
		name  string
		stop  func()
		pause time.Duration
	}{
		{"stopped", m.stopRouter, 0},
		{"stopped for a while", m.stopRouter, 2200 * time.Millisecond},
		{"killed", m.killRouter, 150 * time.Millisecond},
		{"killed for a while", m.killRouter, 2350 * time.Millisecond},
	} {
		c.log.note("the router of %s is %s", m.name(), how.name)
		served := c.dialDuring(c.machines[:3], func() {
			if s.joining {
				how.stop()
				m.startRouter()
				<-time.After(600 * time.Millisecond)
			}
			how.stop()
			<-time.After(how.pause)
			m.startRouter()
			<-time.After(3 * time.Second)
		})
		if s.noListener && m == a { // without a router the kernel refuses them
			served["a"] = strings.TrimPrefix(served["a"], "!")
		}
		require.NotRegexp(t, "[c!]", served["a"]+served["b"]+served["c"], "%s: %v", how.name, served)
		<-time.After(2 * time.Second)
		require.Equal(t, s.servers, c.dialDuring(c.machines[:1], forSeconds(2))["a"], how.name)
		if s.standby {
			require.Equal(t, "ab", c.dialDuring(c.machines[3:], forSeconds(2))["d"], "%s: the dead host's address", how.name)
		}
	}
}

// A backup's new router gives its own server no clients either. The backup does serve once the last ordinary host is
// gone, and at once if that host says so.
func TestBackupWaitsOnlyForRestarts(t *testing.T) {
	logtest.Expect(t, logtest.ServerDown)
	hostState{noListener: true}.run(t, func(t *testing.T, c *testbed) {
		b, backup := c.machines[1], c.machines[2]
		backup.stopRouter()
		backup.startRouter()
		synctest.Wait()
		require.Equal(t, "b", c.dialDuring(c.machines[2:], forSeconds(3))["c"])

		b.node.Drain(node.StopServing)
		synctest.Wait()
		<-time.After(200 * time.Millisecond)
		require.Equal(t, "c", c.dialDuring(c.machines[:1], forSeconds(1))["a"])
		b.node.Drain(0)
		<-time.After(2 * time.Second)
		require.Equal(t, "b", c.dialDuring(c.machines[:1], forSeconds(1))["a"])

		b.stopRouter()
		require.Equal(t, "c", c.dialDuring(c.machines[:1], forSeconds(7))["a"], "its clients wait, and none is refused")
	})
}

// runWithServingBackup drains a, the only ordinary host, so that the first backup b serves. It returns the result of a
// scenario, and the log.
func runWithServingBackup(t *testing.T, scenario func(c *testbed, b *machine) map[string]string) (served map[string]string, log string) {
	logtest.Expect(t, logtest.ServerDown, logtest.Outage)
	synctest.Test(t, func(t *testing.T) {
		c := newTestbed(t, 3)
		c.configure = func(_ *machine, cfg *node.Config) { cfg.Services[0].Backup = []string{"b", "c"} }
		c.run(func() {
			c.machines[0].node.Drain(node.StopServing)
			<-time.After(3 * time.Second)
			served = scenario(c, c.machines[1])
		})
		log = c.log.text.String()
	})
	return served, log
}

// A database has one writer, also while the router of the backup that serves is restarted.
func TestServingBackupKeepsItsTurn(t *testing.T) {
	served, log := runWithServingBackup(t, func(c *testbed, b *machine) map[string]string {
		return c.dialDuring(c.machines, func() {
			b.stopRouter()
			<-time.After(time.Second)
			b.startRouter()
			<-time.After(3 * time.Second)
		})
	})
	require.Equal(t, map[string]string{"a": "b", "b": "b", "c": "b"}, served, log)
}

// A SYN that the serving backup does not answer at once must not end at the drained ordinary host, which it has dialled.
func TestSilentBackupKeepsItsTurn(t *testing.T) {
	served, log := runWithServingBackup(t, func(c *testbed, b *machine) map[string]string {
		return c.dialDuring(c.machines[:1], func() {
			// Some SYNs are lost, and so are their first repetitions.
			c.fault.Store(&event{Kind: clientsLost, Host: b.number})
			<-time.After(1400 * time.Millisecond)
			c.fault.Store(nil)
		})
	})
	require.Equal(t, map[string]string{"a": "b"}, served, log)
}

// In a rolling restart, b's router stops when a's new router has only just heard of b. The load table gives up such a
// host sooner than others, but its clients must wait for it as long.
func TestBackupWaitsDuringARollingRestart(t *testing.T) {
	skip.Long(t, "it plays minutes of a cluster")
	logtest.Expect(t, logtest.ServerDown, logtest.Outage)
	for name, stop := range map[string]func(*machine){"stopped": (*machine).stopRouter, "killed": (*machine).killRouter} {
		for _, gap := range []time.Duration{800 * time.Millisecond, 3 * time.Second} { // the longer gap is the control
			t.Run(name+" after "+gap.String(), func(t *testing.T) {
				hostState{noListener: true}.run(t, func(t *testing.T, c *testbed) {
					a, b := c.machines[0], c.machines[1]
					a.stopRouter()
					a.startRouter()
					<-time.After(gap)
					stop(b)
					require.Equal(t, "b", c.dialDuring(c.machines[:1], func() {
						<-time.After(2 * time.Second)
						b.startRouter()
						<-time.After(3 * time.Second)
					})["a"])
					stop(b)
					<-time.After(2 * time.Second)
					require.Equal(t, "c", c.dialDuring(c.machines[:1], forSeconds(1))["a"], "the wait ends if b stays away")
				})
			})
		}
	}
}
