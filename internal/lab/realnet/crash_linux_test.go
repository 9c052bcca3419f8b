package realnet

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// kill ends a child with SIGKILL. The child must still run.
func kill(t *testing.T, child *launch.Child) {
	t.Helper()
	require.NoError(t, child.Signal(unix.SIGKILL))
	<-child.Ended()
}

// A host whose router was killed serves at once, resets what was redirected through
// it, and takes part again when the router is started again. The peers' other connections continue.
func TestKilledRouter(t *testing.T) {
	t.Parallel()
	w := newWorld(t, false, "a", "b", "c")
	a, b, c := w.hosts["a"], w.hosts["b"], w.hosts["c"]
	for _, h := range w.hosts {
		h.serve(t, port)
	}
	b.open(t, b.role("").config())
	c.open(t, c.role("b").config())
	process := a.start(t, a.role("b"))
	redirected := servedBy(t, w.client, a.at(port), "b")
	other := servedBy(t, w.client, c.at(port), "b")
	require.NoError(t, redirected.echo())
	require.Equal(t, 2, statusOf(b.node).Conns.Served, "what a peer has redirected counts at once")
	beforeKill := dump(t, b.Host)
	kill(t, process)

	began := time.Now()
	fresh := mustDial(t, w.client, a.at(port))
	t.Logf("killed: a new connection was served after %v", time.Since(began))
	require.Equal(t, "a", fresh.served)
	if skip.HasLinux(6, 6) {
		requireReset(t, redirected)
	} else {
		require.NoError(t, redirected.echo(), "tc filters outlive their process, even with NoPin")
	}
	require.NoError(t, other.echo())

	a.start(t, a.role("b"))
	again := servedBy(t, w.client, a.at(port), "b")
	require.NoError(t, again.echo())
	require.NoError(t, fresh.echo(), "what the host served meanwhile goes on")
	lab.RequireSame(t, beforeKill, dump(t, b.Host), "the peer did not have to change")
	w.requireAsNew(t, redirected, other, fresh, again)
}

// requireReset requires that a connection is reset as soon as its client sends data.
func requireReset(t *testing.T, c *conn) {
	t.Helper()
	began := time.Now()
	err := c.echo()
	t.Logf("the redirected connection failed after %v: %v", time.Since(began), err)
	require.True(t, isReset(err), "%v", err)
}

// awaitReset requires that a connection is reset although its client only reads.
func awaitReset(t *testing.T, c *conn) {
	t.Helper()
	require.NoError(t, c.SetDeadline(time.Now().Add(limit)))
	_, err := c.Read(make([]byte, 1))
	require.True(t, isReset(err), err)
}

// Nothing of a killed router is left once its successor has ended.
func TestStartAfterKill(t *testing.T) {
	t.Parallel()
	w, a, b := newServingPair(t, false)
	before := dump(t, a.Host)
	b.open(t, b.role("").config())
	pinned := a.pinnedRole(t, "b")
	for range 2 {
		kill(t, a.start(t, pinned))
		require.NotEqual(t, before, dump(t, a.Host), "it had no time to undo anything")
	}
	a.start(t, pinned)
	servedBy(t, w.client, a.at(port), "b").finish(t)
	w.requireAsNew(t)
	a.stop()
	lab.RequireSame(t, before, dump(t, a.Host))
}

// While a router hangs, its host serves locally. When it resumes, it takes part again.
func TestStoppedRouter(t *testing.T) {
	t.Parallel()
	w, a, b := newServingPair(t, false)
	b.open(t, b.role("").config())
	process := a.start(t, a.role("b"))
	require.NoError(t, process.Signal(unix.SIGSTOP))
	var meanwhile []*conn
	for _, when := range []string{"at once", "after that"} {
		began := time.Now()
		c := servedBy(t, w.client, a.at(port), "a")
		t.Logf("stopped: a new connection, dialled %s, was served after %v", when, time.Since(began))
		require.NoError(t, c.echo())
		meanwhile = append(meanwhile, c)
	}
	require.NoError(t, process.Signal(unix.SIGCONT))
	redirected := servedBy(t, w.client, a.at(port), "b")
	require.NoError(t, redirected.echo())
	require.NoError(t, errors.Join(meanwhile[0].echo(), meanwhile[1].echo()), "they go on when the router does")
	w.requireAsNew(t, redirected, meanwhile[0], meanwhile[1])
}
