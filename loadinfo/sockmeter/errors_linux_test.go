package sockmeter

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math"
	"net/netip"
	"os"
	"regexp"
	"runtime"
	"strings"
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
	require.Equal(t, 500*time.Millisecond, m.period)
	timeout, err := unix.GetsockoptTimeval(m.diag.fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO)
	require.NoError(t, err)
	require.Positive(t, timeout.Nano(), "a lost answer is an error, too")
	require.ErrorIs(t, m.diag.dumpFamily(protoTCP, 255, 0, 0, nil), unix.EINVAL)
	require.NoError(t, m.diag.dumpFamily(protoTCP, unix.AF_APPLETALK, 0, 0, nil), "a family that the kernel cannot list")
	require.ErrorIs(t, m.diag.dumpFamily(protoUDP, unix.AF_APPLETALK, 0, 0, nil), unix.ENOENT)
	require.ErrorIs(t, m.diag.dump(unix.IPPROTO_GRE, stateClose, 0, nil), unix.ENOENT, "a protocol that it cannot list")
	late := request(m.diag.seq, protoTCP, 255, 0, 0)
	require.NoError(t, unix.Sendto(m.diag.fd, late, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}))
	require.NoError(t, m.poll(), "an answer to an earlier request is skipped")
	m.Counter("web").Store(7)
	corrected, err := m.Audit()
	require.NoError(t, err)
	require.Zero(t, corrected, "a new count is no correction")
	m.diag.buf = m.diag.buf[:unix.SizeofNlMsghdr+4]
	require.NoError(t, m.diag.dump(protoTCP, 0, 0, nil), "an empty dump just fits")
	m.diag.buf = m.diag.buf[:1]
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*defaultPoll/2)
		defer cancel()
		require.NoError(t, m.Run(ctx))
	})
	require.Regexp(t, `^.*audit failed.*message of \d+ bytes"\n$`, log.String())
	require.NoError(t, m.Close())
	require.ErrorIs(t, m.SetServices(nil), os.ErrClosed)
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
	require.Equal(t, 10*time.Second, m.period)
	require.Nil(t, m.Opened("other"))
	_, err := m.kernel.mmap("arrivals")
	require.ErrorContains(t, err, "map arrivals: mmap")
	used := func() []int {
		maps, _ := os.ReadFile("/proc/self/maps")
		files, _ := os.ReadDir("/proc/self/fd")
		return []int{bytes.Count(maps, []byte("bpf-map")), len(files)}
	}
	var many []Service
	for i := range uint16(maxServices + 1) {
		many = append(many, Service{Name: fmt.Sprint(i), Port: i + 1})
	}
	require.NoError(t, (&Meter{slots: map[string]uint16{}}).assign(many[:255]))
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

func TestEachFailureIsReturnedOrLogged(t *testing.T) {
	ns := newNamespace(t)
	requireIterator(t)
	ns.open(Config{Mode: Exact}) // it skips the test without privileges
	for in := range lab.Injections(t) {
		var log bytes.Buffer
		var m *Meter
		err := in.Do(func() (err error) {
			ns.do(func() { m, err = Open(Config{Mode: Exact, Logger: slog.New(slog.NewTextHandler(&log, nil))}) })
			return err
		})
		// The first attempt to load is the one with the iterator, which is optional.
		if regexp.MustCompile(`sockmeter.load |AttachIter|adopt`).MatchString(in.Site) {
			require.NoError(t, err, in.Site)
			require.Contains(t, log.String(), lab.ErrInjected.Error(), in.Site)
			require.Equal(t, strings.Contains(in.Site, "load "), m.kernel.coll.Programs["adopt"] == nil, in.Site)
		} else {
			require.Contains(t, fmt.Sprint(err), fmt.Sprint(in.Err()), in.Site) // the library does not wrap all errors
			require.Empty(t, log.String(), in.Site)
		}
		if err == nil {
			require.NoError(t, m.Close())
		}
	}
}

// Kernels before Linux 5.14 have no cookies for namespaces.
func TestPollingNeedsNoCookie(t *testing.T) {
	for in := range lab.Injections(t) {
		var log bytes.Buffer
		cfg := Config{Mode: Poll, Logger: slog.New(slog.NewTextHandler(&log, nil))}
		want := in.Err()
		if strings.Contains(in.Site, "netns") {
			cfg.Mode, want = Auto, nil
		}
		require.ErrorIs(t, in.Do(func() error {
			m, err := Open(cfg)
			if err != nil {
				return err
			}
			return m.Close()
		}), want, in.Site)
		if cfg.Mode == Auto {
			require.Regexp(t, "counts come from polling.*cookie", log.String())
		}
	}
}

func TestExactNamesThePrivilegesThatItNeeds(t *testing.T) {
	newNamespace(t).open(Config{Mode: Exact}) // the library remembers what its first probes found
	failed := make(chan error)
	go func() {
		runtime.LockOSThread() // the thread ends with the goroutine
		var none [2]unix.CapUserData
		err := unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &none[0])
		if err == nil {
			_, err = Open(Config{Mode: Exact})
		}
		failed <- err
	}()
	require.EqualError(t, <-failed, "sockmeter: BPF program (needs CAP_BPF, CAP_NET_ADMIN and Linux 5.15): operation not permitted")
}

func TestOnlyCorrectionsNeedASecondDump(t *testing.T) {
	m := newNamespace(t).open(Config{Mode: Poll, Services: web(1), Logger: slog.New(slog.DiscardHandler)})
	m.kernel = new(kernel)
	audit := func() error { _, err := m.Audit(); return err }
	before := m.diag.seq
	require.NoError(t, audit())
	require.Equal(t, before+2, m.diag.seq, "one request for each family")
	for in := range lab.Injections(t) {
		m.Counter("web").Store(7)
		require.ErrorIs(t, in.Do(audit), in.Err(), in.Site)
		require.Equal(t, in.Err() != nil, m.Counter("web").Load() == 7, in.Site)
	}
}
