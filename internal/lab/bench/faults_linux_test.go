package main

import (
	"bytes"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
)

// Without an event nothing may break, and afterwards nothing is left.
func TestFaultsWithoutEvent(t *testing.T) {
	lab.Require(t)
	t.Setenv("TMPDIR", t.TempDir())
	r, err := runFaults(t.Context(), &options{events: "none", connections: 24, parked: 40, short: true, pause: 2 * time.Second})
	require.NoError(t, err)
	require.Empty(t, r.Failures)
	require.Len(t, r.Faults, 1)
	require.Zero(t, r.countMissedTargets())
	require.Positive(t, r.Faults[0].Gap)
	require.Positive(t, r.Faults[0].Slowest, "new connections were served")
	require.Equal(t, 40, r.Faults[0].Parked)
	require.Equal(t, 24, r.Faults[0].UDPSessions)
	require.Less(t, r.Faults[0].UDPRedirected, 24, "some stay on the host that they dial")
	left, err := os.ReadDir(os.TempDir())
	require.NoError(t, err)
	require.Empty(t, left)
}

func TestSelectEvents(t *testing.T) {
	names := func(list string, short bool) (names []string) {
		chosen, err := selectEvents(list, short)
		require.NoError(t, err)
		for _, e := range chosen {
			names = append(names, e.name)
		}
		return names
	}
	require.Len(t, names("", false), len(events))
	require.NotContains(t, names("", true), "stop")
	require.Equal(t, []string{"kill", "stop"}, names("stop, kill", true))
	_, err := selectEvents("kill,quake", false)
	require.ErrorContains(t, err, `no event "quake": choose from split60, partial, reboot20, kill`)
}

func TestProgress(t *testing.T) {
	start := time.Now()
	at := func(s int) time.Time { return start.Add(time.Duration(s) * time.Second) }
	p := progress{last: start}
	for _, s := range []int{1, 4, 5} {
		p.recordProgress(at(s))
	}
	require.Equal(t, 3*time.Second, p.gap)
	require.True(t, p.hasProgressedSince(at(4)))
	require.False(t, p.hasProgressedSince(at(5)))
	require.Equal(t, 3*time.Second, p.gap, "it may still move")
	p.recordProgress(at(12))
	require.Equal(t, 7*time.Second, p.gap)
}

func TestFaultCounts(t *testing.T) {
	f, death := faultResult{}, time.Now()
	reset := os.NewSyscallError("read", syscall.ECONNRESET)
	sessions := []*session{
		{cmd: cmdEcho, server: '1', progress: progress{gap: time.Second}},
		{cmd: cmdEcho, server: '1', err: reset},
		{cmd: cmdEcho, server: '1', err: os.NewSyscallError("write", syscall.ECONNRESET)},
		{cmd: cmdSteadyUpload, server: '1', err: os.NewSyscallError("read", syscall.ETIMEDOUT)},
		{cmd: cmdSteadyDownload, server: '1', err: errWrongBytes},
		{cmd: cmdEcho, server: '1', err: os.ErrDeadlineExceeded, progress: progress{gap: time.Minute}},
		{cmd: cmdEcho, server: '1', stuck: true},
		{cmd: cmdEcho, server: '2', lostAt: death, err: reset, progress: progress{gap: time.Hour, last: death.Add(31 * time.Second)}},
		{cmd: cmdEcho, server: '2', lostAt: death, err: errWrongBytes},
		{cmd: cmdEcho, server: '2', lostAt: death, stuck: true},
	}
	errs := f.countSessions(sessions)
	require.Equal(t, faultResult{Broken: 5, Hung: 3, Reset: 1, LastReset: 31, Gap: 60}, f)
	require.Equal(t, 2, errs["'e' of '1': connection reset by peer"])
	require.Equal(t, 1, errs["'D' of '1': wrong bytes"])
}

// A silent connection may look sound although it is not. Here the server's sockets vanish without a word.
func TestParkedConnectionsAreChecked(t *testing.T) {
	lab.Require(t)
	e := &event{hosts: 2}
	c, err := newFaultCluster(t.Context(), &options{parked: 40}, e)
	require.NoError(t, err)
	defer func() { require.NoError(t, c.close()) }()
	require.NoError(t, c.openParked(e))
	require.NoError(t, c.powerOff(1))
	require.NoError(t, c.powerOn(1))
	require.NoError(t, c.startHost(1))
	c.parkedLosses = nil // so nothing excuses them
	parked, err := c.checkParked()
	require.NoError(t, err)
	var f faultResult
	f.countSessions(parked)
	lost := slices.DeleteFunc(parked, func(s *session) bool { return s.server != serverName(1) })
	require.NotEmpty(t, lost)
	require.Equal(t, faultResult{Broken: len(lost)}, f)
}

func TestSteadyBytesAreChecked(t *testing.T) {
	var sent bytes.Buffer
	stop, chunks := make(chan struct{}), 0
	require.NoError(t, sendSteadily(&sent, stop, func() {
		if chunks++; chunks == 2 {
			close(stop)
		}
	}))
	good := sent.Bytes()
	receive := func(b []byte) error { return receiveSteadily(bytes.NewReader(b), func() {}) }
	require.NoError(t, receive(good))
	changed := slices.Clone(good)
	changed[paceBytes]++
	for name, b := range map[string][]byte{
		"nothing": nil, "cut off": good[:len(good)-1], "a byte changed": changed,
		"a chunk missing": good[paceBytes:], "a chunk twice": slices.Concat(good[:paceBytes], good),
		"swapped": slices.Concat(good[paceBytes:2*paceBytes], good[:paceBytes], good[2*paceBytes:]),
	} {
		require.ErrorIs(t, receive(b), errWrongBytes, name)
	}
}
