package memnet

import (
	"context"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/node/access"
)

// Each host logs a change in another host's state once.
func TestStateChangesAreLoggedOnce(t *testing.T) {
	skip.Long(t, "it plays minutes of a cluster")
	logtest.Expect(t, logtest.Outage)
	synctest.Test(t, func(t *testing.T) {
		c := newTestbed(t, 4)
		d := c.machines[3]
		steps := []struct {
			name    string
			happens func()
			lasts   time.Duration
			want    []string
		}{
			{"all start", func() {}, 5 * time.Second, []string{"host-joined [b c d]"}},
			{"a host dies", d.powerOff, time.Minute, []string{"host-silent [d]", "host-dead [d]"}},
			{"it is back", func() { d.boot(); d.startRouter() }, time.Minute, []string{"host-back [d]"}},
			{"a router hangs", d.freeze, 5 * time.Second, []string{"host-silent [d]"}},
			{"it goes on", d.thaw, time.Minute, []string{"host-back [d]"}},
			{"a router stops", d.stopRouter, time.Minute, []string{"host-left [d]"}},
			{"it starts, drained", func() { d.drain = node.StopServing; d.startRouter() }, 5 * time.Second, []string{"host-joined [d]"}},
			{"it is killed", d.killRouter, 5 * time.Second, []string{"host-silent [d]"}},
		}
		got := make([][]string, len(steps))
		c.run(func() { // no require in here: skipping the shutdown would hang the test
			for i := range steps {
				steps[i].happens()
				<-time.After(steps[i].lasts)
				got[i] = c.takeHostEvents("a")
			}
		})
		for i := range steps {
			require.Equal(t, steps[i].want, got[i], "%s:\n%s", steps[i].name, c.log.text.String())
		}
		lines := regexp.MustCompile(`(?m)^.* on=a .*$`).FindAllString(c.log.text.String(), -1)
		require.LessOrEqual(t, len(lines), 12, strings.Join(lines, "\n"))
	})
}

// takeHostEvents returns what a machine has logged about others since the last call.
func (c *testbed) takeHostEvents(on string) (list []string) {
	c.log.mu.Lock()
	defer c.log.mu.Unlock()
	text := c.log.text.String()
	for _, m := range regexp.MustCompile(`on=`+on+` event=(host-\S+) hosts="?(\[[^]]*\])`).FindAllStringSubmatch(text[c.log.read:], -1) {
		list = append(list, m[1]+" "+m[2])
	}
	c.log.read = len(text)
	return list
}

// Programs can send requests over the control channel, which identifies the sender.
func TestCall(t *testing.T) {
	var response string
	errs := make(map[string]error)
	runTestbed(t, nil, func(c *testbed) {
		for _, name := range []string{"a", "b", "x"} {
			errs[name] = c.machines[0].node.Call(context.Background(), name, "/greet", nil, &response)
		}
		errs["else"] = c.machines[0].node.Call(context.Background(), "b", "/else", nil, nil)
	})
	require.NoError(t, errs["b"])
	require.Equal(t, "b greets a", response)
	require.ErrorContains(t, errs["a"], `no other host is called "a"`)
	require.ErrorContains(t, errs["x"], `no other host is called "x"`)
	require.ErrorContains(t, errs["else"], "greet only")
}

// The entry host and the serving host compute the same hash for a connection. Together they list all
// connections.
func TestConnections(t *testing.T) {
	known := make(map[string][]dpr.Flow)
	var sessions []*session
	var routers []inspect.Source
	runTestbed(t, nil, func(c *testbed) {
		for range 10 {
			c.dial()
		}
		<-time.After(2 * time.Second)
		sessions = c.sessions
		for _, m := range c.machines {
			router, err := access.Inspector(m.node).Source()
			must(err)
			routers = append(routers, router)
			flows, err := m.node.Flows()
			must(err)
			known[m.name()] = slices.Collect(flows)
		}
	})
	served, redirected := make(map[uint64]string), make(map[uint64]string)
	for name, flows := range known {
		for _, f := range flows {
			require.Equal(t, "web", f.Service)
			hash := routers[0].HashFlow(f.Proto, f.FlowKey).Conn
			require.Equal(t, hash, routers[2].HashFlow(f.Proto, f.FlowKey).Conn)
			of, who := redirected, f.Peer
			if who == "" {
				of, who = served, name
			}
			require.NotContains(t, of, hash)
			of[hash] = who
		}
	}
	require.Len(t, served, len(sessions))
	require.NotEmpty(t, redirected)
	for hash, peer := range redirected {
		require.Equal(t, peer, served[hash])
	}
	right := make(map[string]int)
	for _, s := range sessions {
		right[s.by.name()]++
	}
	for _, name := range served {
		right[name]--
	}
	require.Equal(t, map[string]int{"a": 0, "b": 0, "c": 0}, right)
}
