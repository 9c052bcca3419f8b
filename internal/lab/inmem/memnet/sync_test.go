package memnet

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// requireSurvival runs a scenario on three hosts in virtual time, and requires that it breaks no connection
// whose serving host lives.
func requireSurvival(t *testing.T, scenario func(c *testbed, first *machine)) (log string) {
	var faults []string
	log = runTestbed(t, nil, func(c *testbed) {
		scenario(c, c.machines[0])
		c.since()
		faults = c.listFailures()
	})
	require.Empty(t, strings.Join(faults, "\n"), log)
	return log
}

// servedBy dials a machine until each of the servers has a connection. A scenario that cannot get there
// would test nothing, so it panics.
func (c *testbed) servedBy(entry *machine, servers ...*machine) {
	has := make(map[*machine]bool)
	for _, m := range servers {
		for try := 0; !has[m]; try++ {
			if try == 100 {
				panic(m.name() + " gets no connection:\n" + c.log.text.String())
			}
			has[c.findServer(entry, 10*time.Millisecond)] = true
		}
	}
}

// isStandby reports whether the machine has taken over another's address.
func (m *machine) isStandby() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.proxied) > 0
}

// standby returns the machine that has taken over another's address.
func (c *testbed) standby() *machine {
	if i := slices.IndexFunc(c.machines, (*machine).isStandby); i >= 0 {
		return c.machines[i]
	}
	panic("nobody has taken over:\n" + c.log.text.String())
}

// A sync that fails at a takeover is repeated. Otherwise the connections would be reset when the hold ends.
func TestFailedSyncIsRepeated(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	requireSurvival(t, func(c *testbed, a *machine) {
		c.servedBy(a, c.machines[1:]...)
		c.busy.Store(true)
		a.powerOff()
		<-time.After(5 * time.Second)
		c.busy.Store(false)
		<-time.After(30 * time.Second)
	})
}

// A standby that does not hear the owner's return goes on accepting connections at its address.
func TestLateFailback(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	requireSurvival(t, func(c *testbed, a *machine) {
		c.begin(&event{Kind: linkLost}, a)
		<-time.After(5 * time.Second)
		standby := c.standby()
		restore := c.begin(&event{Kind: reportsBlocked, Host: standby.number}, standby)
		<-time.After(4*time.Second + 100*time.Millisecond)
		c.routeTo(standby, a.frontend, true) // its reply to the clients' ARP request came last
		c.servedBy(a, standby)
		restore()
		<-time.After(5 * time.Second)
	})
}

// The connections of an unreachable host wait for minutes, as long as nothing shows that it is dead.
func TestUnreachableForLong(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	skip.Long(t, "it plays two minutes of a cluster")
	requireSurvival(t, func(c *testbed, a *machine) {
		c.servedBy(a, a)
		end := c.begin(&event{Kind: linkLost}, a)
		<-time.After(5 * time.Second)
		c.machines[3-c.standby().number].powerOff() // now most hosts are unreachable, so the network gets the blame
		<-time.After(110 * time.Second)
		end()
	})
}

// A firewall that closes the control channel breaks nothing at first. The status and the log name the
// host, until the port is open again.
func TestBlockedChannelIsReported(t *testing.T) {
	logtest.Expect(t, logtest.Late)
	var during, restarted, after []string
	log := requireSurvival(t, func(c *testbed, a *machine) {
		c.servedBy(a, c.machines[1])
		end := c.begin(&event{Kind: channelClosed, Host: 1}, nil)
		<-time.After(30 * time.Second)
		during = statusOf(a.node).SyncFailed
		other := c.machines[2] // a new router never gets as far as a query
		other.stopRouter()
		other.startRouter()
		<-time.After(6 * time.Second)
		restarted = statusOf(other.node).SyncFailed
		end()
		<-time.After(5 * time.Second)
		after = append(statusOf(a.node).SyncFailed, statusOf(other.node).SyncFailed...)
	})
	require.Equal(t, []string{"b"}, during)
	require.Equal(t, []string{"b"}, restarted)
	require.Empty(t, after)
	require.Contains(t, log, `open its TCP port" on=a peer=b`)
}

// A sync to a closed port must end early. If it waited for the call's timeout, two attempts would take 20 s.
func TestBlockedChannelEndsASyncEarly(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	var failed []string
	log := runTestbed(t, nil, func(c *testbed) {
		a, standby := c.machines[0], c.machines[1]
		c.servedBy(a, c.machines[1:]...)
		c.begin(&event{Kind: channelClosed, Host: 2}, nil)
		a.powerOff()
		time.Sleep(18 * time.Second)
		failed = statusOf(standby.node).SyncFailed
	})
	require.Equal(t, []string{"c"}, failed, log)
}

// A new router cannot translate a flow until it has heard from the entry host. If the server's packets left
// meanwhile as they are, the client would reset the server's socket.
func TestRepliesWaitForTheEntryHost(t *testing.T) {
	logtest.Expect(t, logtest.Late)
	requireSurvival(t, func(c *testbed, a *machine) {
		b := c.machines[1]
		for range 12 {
			c.open(a, 's')
		}
		c.servedBy(a, b)
		b.stopRouter()
		restore := c.begin(&event{Kind: reportsBlocked, Host: b.number}, b)
		b.startRouter()
		<-time.After(3 * time.Second)
		restore()
		<-time.After(5 * time.Second)
	})
}

// A first call takes five round trips. If the new router gave up its peers before that, it would stop holding the
// packets of the connections that they serve.
func TestDistantEntryHostReboots(t *testing.T) {
	logtest.Expect(t, logtest.Late)
	requireSurvival(t, func(c *testbed, a *machine) {
		for range 10 { // so that packets come at all times
			c.servedBy(a, c.machines[1:]...)
			<-time.After(70 * time.Millisecond)
		}
		must(c.machines[2].endpoint.Load().SetLink(dprtest.Link{Delay: 150 * time.Millisecond}))
		a.powerOff()
		a.boot()
		a.startRouter()
		<-time.After(10 * time.Second)
	})
}

// A new host has a few periods to confirm its report. These may be shorter than one round trip.
func TestDistantHostsJoinWithAShortPeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestbed(t, 2)
		c.configure = func(_ *machine, cfg *node.Config) { cfg.Period = 100 * time.Millisecond }
		var known []int
		c.run(func() {
			for _, m := range c.machines {
				m.stopRouter()
			}
			must(c.machines[1].endpoint.Load().SetLink(dprtest.Link{Delay: 150 * time.Millisecond}))
			for _, m := range c.machines {
				m.startRouter()
			}
			time.Sleep(10 * time.Second)
			for _, m := range c.machines {
				known = append(known, len(statusOf(m.node).Members))
			}
		})
		require.Equal(t, []int{2, 2}, known, c.log.text.String())
	})
}
