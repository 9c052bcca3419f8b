//go:build linux

package launch

import (
	"context"
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
)

func TestMain(m *testing.M) {
	Main(new(testRole), new(countingRole))
	m.Run()
}

type testRole struct {
	Length          int // of its report
	Fail, FailLater bool
	Stay            bool
}

func (r *testRole) Run(ctx context.Context) error {
	if r.Fail {
		return errors.New("cannot start")
	}
	Report(strings.Repeat("x", r.Length))
	Ready()
	if r.Stay {
		<-ctx.Done()
	}
	if r.FailLater {
		return errors.New("cannot stop")
	}
	return nil
}

// A countingRole answers each question with its number.
type countingRole struct{ answers int }

func (r *countingRole) Run(ctx context.Context) error {
	Answer(func() int {
		r.answers++
		return r.answers
	})
	Ready()
	<-ctx.Done()
	return nil
}

func newCluster(t *testing.T) *Cluster {
	lab.Require(t)
	c, err := New(t.Context(), Config{Hosts: 2, Port: func(int) lab.Port { return lab.Port{} }})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c
}

func TestRunReturnsLastReport(t *testing.T) {
	c := newCluster(t)
	const length = 1 << 20 // more than one read of the pipe
	var got string
	_, err := c.Run(c.Hosts[0], &testRole{Length: length}, &got)
	require.NoError(t, err)
	require.Len(t, got, length)
	_, err = c.Run(c.Hosts[0], &testRole{Fail: true}, &got)
	require.EqualError(t, err, "test on h1: exit status 1: cannot start")
	require.NoError(t, c.Check(), "the failure was reported already")
}

func TestFailedRouterEndsTheWait(t *testing.T) {
	c := newCluster(t)
	err := c.StartRouters(func(i int) Role { return &testRole{Fail: i == 1, Stay: true} })
	require.EqualError(t, err, "test on h2: exit status 1: cannot start")
}

func TestOnlyUnexpectedEndsAreFailures(t *testing.T) {
	c := newCluster(t)
	require.NoError(t, c.StartRouters(func(int) Role { return &testRole{Stay: true} }))
	require.NoError(t, c.Stop(c.Routers[0], syscall.SIGKILL))
	require.NoError(t, c.PowerOff(c.Hosts[1]))
	require.NoError(t, c.Check())
	server, err := c.Start(c.Hosts[0], &testRole{Stay: true})
	require.NoError(t, err)
	server.Kill()
	require.ErrorContains(t, c.Check(), "killed")
}

func TestCloseReportsAndCleansUp(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	c := newCluster(t)
	require.NoError(t, c.StartRouters(func(i int) Role { return &testRole{Stay: true, FailLater: i == 0} }))
	_, err := c.BPFDir()
	require.NoError(t, err)
	require.EqualError(t, c.Close(), "test on h1: exit status 1: cannot stop")
	left, err := os.ReadDir(os.TempDir())
	require.NoError(t, err)
	require.Empty(t, left)
}

func TestSingleChildren(t *testing.T) {
	h := newCluster(t).Hosts[0]
	require.ErrorContains(t, SpawnForTest(t, h, &testRole{Fail: true}, nil).AwaitReady(), "cannot start")
	child := SpawnForTest(t, h, new(countingRole), nil)
	require.NoError(t, child.AwaitReady())
	var got int
	for want := 1; want <= 3; want++ {
		require.NoError(t, child.Ask(&got))
		require.Equal(t, want, got)
	}
	child.Kill()
	require.Error(t, child.Ask(&got))
}
