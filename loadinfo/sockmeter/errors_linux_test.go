package sockmeter

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math"
	"net/netip"
	"os"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

func TestErrorsArePassedOn(t *testing.T) {
	_, err := Open(Config{Period: -1})
	require.ErrorContains(t, err, "Period")
	var log bytes.Buffer
	cfg := Config{Mode: Poll, Services: web(1), Logger: slog.New(slog.NewTextHandler(&log, nil))}
	require.NoError(t, lab.Starve(func() (*Meter, error) { return Open(cfg) }))
	m, err := Open(cfg)
	require.NoError(t, err)
	require.Nil(t, m.Opened("web"), "polling cannot tell")
	require.ErrorIs(t, m.diag.dumpFamily(protoTCP, 255, 0, 0, nil), unix.EINVAL)
	require.NoError(t, m.diag.dumpFamily(protoTCP, unix.AF_APPLETALK, 0, 0, nil), "a family that the kernel cannot list")
	require.ErrorIs(t, m.diag.dumpFamily(protoUDP, unix.AF_APPLETALK, 0, 0, nil), unix.ENOENT)
	late := request(m.diag.seq, protoTCP, 255, 0, 0)
	require.NoError(t, unix.Sendto(m.diag.fd, late, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}))
	require.NoError(t, m.poll(), "an answer to an earlier request is skipped")
	m.diag.buf = m.diag.buf[:1]
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*defaultPoll/2)
		defer cancel()
		require.NoError(t, m.Run(ctx))
	})
	require.Regexp(t, `^.*audit failed.*message of \d+ bytes"\n$`, log.String())
	require.NoError(t, m.Close())
	_, err = m.compare()
	require.ErrorIs(t, err, unix.EBADF)
	require.ErrorIs(t, m.start(Config{Mode: Exact}), unix.EBADF)
}

func TestFailedOpenLeavesNothing(t *testing.T) {
	ns := newNamespace(t)
	var log bytes.Buffer
	m := ns.open(Config{Mode: Exact, Logger: slog.New(slog.NewTextHandler(&log, nil))})
	require.NoError(t, m.SetServices(web(1)))
	require.Contains(t, log.String(), "audits count the connections", "it was called in another namespace")
	require.Equal(t, defaultAudit, m.period)
	require.Nil(t, m.Opened("other"))
	used := func() []int {
		maps, _ := os.ReadFile("/proc/self/maps")
		files, _ := os.ReadDir("/proc/self/fd")
		return []int{bytes.Count(maps, []byte("bpf-map")), len(files)}
	}
	var many []Service
	for i := range uint16(maxServices + 1) {
		many = append(many, Service{Name: fmt.Sprint(i), Port: i + 1})
	}
	for want, cfg := range map[string]Config{"attach to": {Mode: Exact, Cgroup: "/nowhere"}, "at most 255": {Mode: Exact, Services: many}} {
		before := used()
		ns.do(func() { _, err := Open(cfg); require.ErrorContains(t, err, want) })
		runtime.GC() // the library unmaps its own memory in cleanups
		require.Eventually(t, func() bool { now := used(); return now[0] <= before[0] && now[1] <= before[1] }, patience, time.Millisecond, want)
	}
}

func TestCloseReportsTheSocket(t *testing.T) {
	for _, k := range []*kernel{nil, {}} {
		m := &Meter{diag: &diag{fd: math.MaxInt32}, kernel: k}
		require.ErrorIs(t, m.Close(), unix.EBADF, m.Mode())
		require.NoError(t, m.Close())
	}
}

// The test sets the counters in the program's place.
func TestAuditOfSeveralServices(t *testing.T) {
	var log bytes.Buffer
	m := newNamespace(t).open(Config{
		Mode: Poll, Logger: slog.New(slog.NewTextHandler(&log, nil)),
		Services: []Service{{Name: "container", Port: 1}, {Name: "high", Port: 2}, {Name: "low", Port: 3}},
	})
	m.kernel = new(kernel)
	m.cells[1].away.Store(4)
	for i, live := range []int32{4, 2, -1} {
		m.cells[i+1].live.Store(live)
		m.cells[i+1].events.Store(100) // changes before the dump excuse nothing
	}
	for _, want := range []int{3, 0} {
		n, err := m.Audit()
		require.NoError(t, err)
		require.Equal(t, want, n)
	}
	require.Regexp(t, `^.*service=high by=-2\n.*service=low by=1\n$`, log.String())

	require.NoError(t, m.diag.close())
	for _, m.kernel = range []*kernel{m.kernel, nil} {
		_, audit := m.Audit()
		_, listening := m.Listening(netip.Addr{}, 1)
		_, bound := m.Bound(netip.Addr{}, 1)
		for _, err := range []error{audit, listening, bound, m.SetServices(m.services)} {
			require.ErrorIs(t, err, unix.EBADF)
		}
		require.EqualValues(t, 4, m.Counter("container").Load(), "a failed dump changes no count")
	}
}
