package command

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	loadinfo "github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/status"
)

// A log that nobody reads blocks nobody. When it is read again, it says how many lines were lost.
func TestBlockedLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in, out := io.Pipe()
		s := newAsyncWriter(out)
		log := slog.New(slog.NewTextHandler(s, nil))
		for range 2 * maxQueuedLines {
			log.Info("line")
		}
		text := make(chan string, 1)
		go func() {
			b, _ := io.ReadAll(in)
			text <- string(b)
		}()
		s.close()
		out.Close()
		require.Regexp(t, `(?m)^\d+ lines of the log were lost`, <-text)
	})

	synctest.Test(t, func(t *testing.T) {
		in, out := io.Pipe()
		s := newAsyncWriter(out)
		slog.New(slog.NewTextHandler(s, nil)).Info("last words")
		s.close() // nobody reads at all
		in.Close()
	})
}

// In the journal, lines have a priority but no time.
func TestJournal(t *testing.T) {
	f, err := os.CreateTemp(t.TempDir(), "")
	require.NoError(t, err)
	defer f.Close()
	require.False(t, isJournal("", f))
	require.False(t, isJournal("1:2", f))
	require.False(t, isJournal("1:2", new(bytes.Buffer)))
	var out bytes.Buffer
	log := slog.New(slog.NewTextHandler(journal{&out}, &slog.HandlerOptions{Level: slog.LevelDebug, ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey {
			return slog.Attr{}
		}
		return a
	}}))
	log.Debug("a")
	log.Info("b")
	log.Warn("c")
	log.Error("d", "n", 1)
	require.Equal(t, "<7>msg=a\n<6>msg=b\n<4>msg=c\n<3>msg=d n=1\n", out.String())
}

func TestEvents(t *testing.T) {
	d := new(eventLog)
	log := slog.New(eventHandler{slog.NewTextHandler(io.Discard, &slog.HandlerOptions{Level: slog.LevelError}), d})
	log.Debug("not this")
	log.Warn("a host is silent", "event", "host-silent", "hosts", []string{"h2", "h3"}, "since", "12:03:10")
	log.Info("configuration changed", "id", "", "err", errors.New("node: pin is wrong"))
	all := d.since(time.Time{})
	require.Len(t, all, 2)
	require.Equal(t, event{
		Time: all[0].Time, Level: "warn", Event: "host-silent", Text: "a host is silent (hosts h2 h3, since 12:03:10)", About: "h2 h3",
	}, all[0])
	require.Equal(t, event{Time: all[1].Time, Level: "info", Event: "log", Text: "configuration changed: pin is wrong"}, all[1])
	require.Empty(t, d.since(all[1].Time))
	require.Equal(t, all, d.since(all[0].Time.Add(-time.Nanosecond)))
	for range 2 * maxEvents {
		log.Info("again")
	}
	require.Len(t, d.since(time.Time{}), maxEvents)
}

// The steps of all hosts are aligned, even if one has sampled later, or missed some.
func TestHistory(t *testing.T) {
	var h history
	now := time.Unix(1e9, 0)
	h.add(now, sample{1, 10, 4}, nil)
	h.add(now, sample{7, 11, 5}, nil)
	h.add(now.Add(3*historyStep), sample{2, 15, 3}, nil)
	require.Equal(t, []any{10, nil, nil, 5}, values(h.own.Dialled))
	require.Equal(t, []any{4, nil, nil, 0}, values(h.own.Served), "a service was removed")
	seven := alignSteps(h.own.Connections, 1)
	require.Len(t, seven, historySteps)
	require.Equal(t, []any{1, nil, nil, 2, nil}, values(seven[historySteps-5:]))
	require.Equal(t, []any{nil, nil, 1, nil, nil}, values(alignSteps(h.own.Connections, -1)[historySteps-5:]))
	h.add(now.Add(10*historySteps*historyStep), sample{connections: 3}, nil)
	require.Len(t, h.own.Connections, historySteps)
	require.Equal(t, 3, *h.own.Connections[historySteps-1])
}

// The curve of a host that does not respond comes from its reports, and ends with them.
func TestHistoryOfUnreachableHost(t *testing.T) {
	var h history
	now := time.Unix(1e9, 0)
	for i, state := range []loadinfo.State{loadinfo.Up, loadinfo.Up, loadinfo.Stale, loadinfo.Down} {
		services := []loadinfo.ServiceReport{{Conns: uint32(i)}, {Conns: 5}}
		h.add(now.Add(time.Duration(i)*historyStep), sample{}, []loadinfo.Member{{ID: "a", Local: true}, {ID: "b", State: state, Services: services}})
	}
	curve := func(end int64) []any {
		hosts := map[string]timeline{}
		h.fillGaps(hosts, end)
		require.Len(t, hosts, 1)
		return values(hosts["b"].Connections[historySteps-5:])
	}
	require.Equal(t, []any{nil, 5, 6, nil, nil}, curve(h.own.Last))
	require.Equal(t, make([]any, 5), curve(h.own.Last+historySteps), "it does not come round again")
	h.add(now.Add(time.Hour), sample{}, nil)
	require.Empty(t, h.peers, "it was retired")
}

func values(list []*int) (v []any) {
	for _, x := range list {
		if x == nil {
			v = append(v, nil)
		} else {
			v = append(v, *x)
		}
	}
	return v
}

// systemd is told when the router is ready, what its status is, and when it stops.
func TestNotify(t *testing.T) {
	path := t.TempDir() + "/n"
	conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"})
	require.NoError(t, err)
	defer conn.Close()
	t.Setenv("NOTIFY_SOCKET", path)
	r := start(t, goodSettings)
	read := func() string {
		require.NoError(t, conn.SetReadDeadline(time.Now().Add(time.Minute)))
		b := make([]byte, 1000)
		n, err := conn.Read(b)
		require.NoError(t, err)
		return string(b[:n])
	}
	require.Equal(t, "READY=1", read())
	require.Regexp(t, "^WATCHDOG=1\nSTATUS=(joining|alone)$", read())
	require.NoError(t, r.stop())
	for text := read(); text != "STOPPING=1"; text = read() {
		require.True(t, strings.HasPrefix(text, "WATCHDOG=1"))
	}
}

func TestHealth(t *testing.T) {
	up := status.Status{State: loadinfo.Up, Members: []loadinfo.Member{{ID: "a", Local: true}, {ID: "b", State: loadinfo.Up}}}
	apart := up
	apart.Members = []loadinfo.Member{{ID: "a", Local: true}, {ID: "b", State: loadinfo.Down}}
	lost := up
	lost.Lost = []netip.Addr{ownAddr}
	blocked := up
	blocked.Members = []loadinfo.Member{
		{ID: "b", State: loadinfo.Up, Node: netip.AddrPortFrom(ownAddr, 6080)},
		{ID: "c", State: loadinfo.Up, OnTimeFor: time.Hour}, {ID: "d", State: loadinfo.Down, OnTimeFor: time.Hour},
	}
	blocked.SyncFailed = []string{"b"}
	blocked.Paths = map[string][]status.Path{"b": {{Why: "new"}}, "c": {{OK: true}, {Why: "the path is blocked"}}, "d": {{Why: "silent"}}}
	ill := up
	ill.Services = map[string]status.Service{"web": {}, "game": {Healthy: true}}
	director := ill
	director.Exclusions = []status.Exclusion{{Service: "web", Reason: "no-weight"}}
	for _, tt := range []struct {
		status   status.Status
		refusing bool
		text     string
		err      string
	}{
		{up, true, "up", ""},
		{director, false, "up", ""},
		{apart, false, "alone", ""},
		{apart, true, "", "this host cannot join the others: this host refuses reports"},
		{lost, false, "", "this host has lost the addresses [192.0.2.11]"},
		{blocked, false, "up\npeer b: " + noChannel + "\npeer c: the path is blocked", ""},
		{ill, false, "up\nservice web: its server is unhealthy", ""},
	} {
		r := new(router)
		r.refusing.Store(tt.refusing)
		health, err := r.checkHealth(&tt.status)
		if tt.err != "" {
			require.ErrorContains(t, err, tt.err)
		} else {
			require.NoError(t, err)
			require.Equal(t, tt.text, health.String())
		}
	}
}
