package node_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// survives runs a story on three hosts in virtual time, and requires that it breaks no connection
// whose serving host lives.
func survives(t *testing.T, story func(c *testbed, first *machine)) (log string) {
	synctest.Test(t, func(t *testing.T) {
		var faults []string
		c := newTestbed(3)
		c.run(func() {
			<-time.After(5 * time.Second)
			story(c, c.machines[0])
			c.calm()
			faults = c.verdict()
		})
		log = c.log.text.String()
		require.Empty(t, strings.Join(faults, "\n"), log)
	})
	return log
}

// servedBy dials a machine until each of the servers has a connection. A story that cannot get there
// would test nothing, so it panics.
func (c *testbed) servedBy(dialled *machine, servers ...*machine) {
	has := make(map[*machine]bool)
	for _, m := range servers {
		for try := 0; !has[m]; try++ {
			if try == 100 {
				panic(m.name() + " gets no connection:\n" + c.log.text.String())
			}
			s := c.open(dialled, 'e')
			<-time.After(10 * time.Millisecond)
			s.mu.Lock()
			has[s.by] = true
			s.mu.Unlock()
		}
	}
}

// standby returns the machine that answers at another's address.
func (c *testbed) standby() *machine {
	for _, m := range c.machines {
		m.mu.Lock()
		answers := len(m.answered) > 0
		m.mu.Unlock()
		if answers {
			return m
		}
	}
	panic("nobody has taken over:\n" + c.log.text.String())
}

// The query at a takeover used to be the only one. If it failed, connections were reset 30 s later.
func TestFailedQueryIsRepeated(t *testing.T) {
	survives(t, func(c *testbed, a *machine) {
		c.servedBy(a, c.machines[1:]...)
		c.busy.Store(true)
		a.die()
		<-time.After(5 * time.Second)
		c.busy.Store(false)
		<-time.After(30 * time.Second)
	})
}

// A standby that does not hear the owner's return goes on accepting connections at its address.
func TestLateFailback(t *testing.T) {
	survives(t, func(c *testbed, a *machine) {
		c.begin(&event{Kind: linkLost}, a)
		<-time.After(5 * time.Second)
		standby := c.standby()
		hears := c.begin(&event{Kind: deaf, Host: standby.number}, standby)
		<-time.After(4*time.Second + 100*time.Millisecond)
		c.own(standby, a.web, true) // its answer to the clients' ARP request came last
		c.servedBy(a, standby)
		hears()
		<-time.After(5 * time.Second)
	})
}

// Packets for a missing host used to wait for one minute only, even if nothing showed that it was dead.
func TestMissingForLong(t *testing.T) {
	survives(t, func(c *testbed, a *machine) {
		c.servedBy(a, a)
		end := c.begin(&event{Kind: linkLost}, a)
		<-time.After(5 * time.Second)
		c.machines[3-c.standby().number].die() // now most hosts are missing, so the network gets the blame
		<-time.After(110 * time.Second)
		end()
	})
}

// A firewall that closes the control channel breaks nothing at first. The status and the log name the
// host, until the port is open again.
func TestClosedChannelIsNamed(t *testing.T) {
	var during, restarted, after []string
	log := survives(t, func(c *testbed, a *machine) {
		c.servedBy(a, c.machines[1])
		end := c.begin(&event{Kind: channelClosed, Host: 1}, nil)
		<-time.After(30 * time.Second)
		during = a.node.Status().SyncFailed
		other := c.machines[2] // a new router never gets as far as a query
		other.stopRouter()
		other.startRouter()
		<-time.After(6 * time.Second)
		restarted = other.node.Status().SyncFailed
		end()
		<-time.After(5 * time.Second)
		after = append(a.node.Status().SyncFailed, other.node.Status().SyncFailed...)
	})
	require.Equal(t, []string{"b"}, during)
	require.Equal(t, []string{"b"}, restarted)
	require.Empty(t, after)
	require.Contains(t, log, `open its TCP port" on=a peer=b`)
}

// A new router cannot translate a flow until it has heard from the entry host. If the server's packets left
// meanwhile as they are, the client would reset the server's socket.
func TestRepliesWaitForTheEntryHost(t *testing.T) {
	survives(t, func(c *testbed, a *machine) {
		b := c.machines[1]
		for range 12 {
			c.open(a, 's')
		}
		c.servedBy(a, b)
		b.stopRouter()
		hears := c.begin(&event{Kind: deaf, Host: b.number}, b)
		b.startRouter()
		<-time.After(3 * time.Second)
		hears()
		<-time.After(5 * time.Second)
	})
}
