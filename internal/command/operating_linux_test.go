package command

import (
	"bufio"
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/command/config"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/choices"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// docs/OPERATING.md shows what the commands print on four hosts with nginx. After a change to their output,
// this updates the document:
//
//	CAROM_LONG=1 go test ./internal/command -run TestOperating -args -write
var write = flag.Bool("write", false, "write the output of the commands into docs/OPERATING.md, instead of comparing it")

const operating = "../../docs/OPERATING.md"

// A fourHosts is a site of four hosts with nginx, configured as an operator would do it.
type fourHosts struct {
	*site
	t     *testing.T
	pins  string
	log   syncBuffer // the first router's
	conns map[string][]net.Conn
}

func newFourHosts(t *testing.T) *fourHosts {
	s := &fourHosts{site: newSiteOf(t, "h1", "h2", "h3", "h4"), t: t, pins: lab.PinDir(t), conns: make(map[string][]net.Conn)}
	s.hosts[0].log = &s.log
	for _, h := range s.hosts {
		h.run(s.config(h))
	}
	require.Eventually(t, func() bool {
		v, err := s.hosts[0].cluster()
		for _, h := range v.Hosts {
			for _, paths := range h.Paths {
				if checkPaths(paths) != nil {
					return false
				}
			}
			if h.State != "up" || len(h.Paths) < len(s.hosts)-1 {
				return false
			}
		}
		return err == nil && len(v.Hosts) == len(s.hosts)
	}, limit, 50*time.Millisecond, "all hosts are up, and all paths work")
	return s
}

// config returns the three lines that make a host a member, and the settings that must differ because the hosts
// share a file system.
func (s *fourHosts) config(h *siteHost) string {
	return fmt.Sprintf("id: %s\ndatapath: bpf\npin: %s\nsocket: %s\naddr: %v\nservices: [{name: web, port: 80}]\n%s",
		h.Name(), s.pins+h.Name(), h.socket(), h.Addr4(), keys)
}

// A syncBuffer keeps the output of a process.
type syncBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (r *syncBuffer) Write(b []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.text.Write(b)
}

func (r *syncBuffer) String() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.text.String()
}

// open opens a connection from a port, or any if it is 0, and returns which host serves it.
func (s *fourHosts) open(at *siteHost, port int) (conn net.Conn, served string) {
	s.t.Helper()
	require.NoError(s.t, s.client.Do(func() (err error) {
		from := net.Dialer{LocalAddr: &net.TCPAddr{IP: s.client.Addr4().AsSlice(), Port: port}}
		conn, err = from.DialContext(s.t.Context(), "tcp4", netip.AddrPortFrom(at.Addr4(), 80).String())
		return err
	}))
	s.t.Cleanup(func() { conn.Close() })
	k := &keepAliveConn{Conn: conn, in: bufio.NewReader(conn)}
	served, err := k.request()
	require.NoError(s.t, err)
	s.conns[served] = append(s.conns[served], conn)
	return conn, served
}

// command runs a command with the host's router, and returns its output.
func (h *siteHost) command(args string) string {
	h.t.Helper()
	var out, errs bytes.Buffer
	require.Equal(h.t, cli.ExitOK, Run(append(strings.Fields(args), "--socket", h.socket()), &out, &errs), "%s: %s", args, &errs)
	return out.String()
}

func TestOperating(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	t.Parallel()
	s := newFourHosts(t)
	s.loadFirstHost()
	text, err := os.ReadFile(operating)
	require.NoError(t, err)
	// In a block, the lines after a command are its output, up to the next command or the end.
	shown := regexp.MustCompile("(?m)^\\$ carom (\\w+)(.*)\n((?:[^$`\n].*\n|\n)*)")
	now := shown.ReplaceAllStringFunc(string(text), func(block string) string {
		m := shown.FindStringSubmatch(block)
		prints := s.outputOf(m[1], m[1]+m[2])
		if !*write {
			require.Equal(t, shape(prints), shape(m[3]), "carom %s%s prints\n%s", m[1], m[2], prints)
		}
		return "$ carom " + m[1] + m[2] + "\n" + prints
	})
	if *write {
		require.NoError(t, os.WriteFile(operating, []byte(now), 0o644))
	}
}

// Any host can say which host serves a connection, and which is its entry host.
func (s *fourHosts) requireExplanations() {
	t, redirected, random := s.t, 0, rand.New(rand.NewPCG(1, 2))
	for range 200 {
		at := s.hosts[random.IntN(2)*random.IntN(len(s.hosts))] // mostly the first one
		conn, served := s.open(at, 0)
		x := s.hosts[random.IntN(len(s.hosts))].explain(conn)
		require.Equal(t, []string{conn.LocalAddr().String(), at.Name(), served}, []string{x.Client.String(), x.EntryHost, x.ServingHost})
		require.True(t, x.Why.Known)
		require.Len(t, x.Why.Candidates, len(s.hosts))
		if served != at.Name() {
			redirected++
		}
	}
	require.Positive(t, redirected)
	t.Logf("200 of 200 are right, %d of them redirected", redirected)
}

// explain asks a host about a connection.
func (h *siteHost) explain(conn net.Conn) (x inspect.Explanation) {
	h.t.Helper()
	require.NoError(h.t, json.Unmarshal([]byte(h.command("explain --json "+conn.LocalAddr().String())), &x))
	return x
}

// awaitRemoval waits until the others serve no connections that were dialled at a host that has left.
func (s *fourHosts) awaitRemoval(left *siteHost) {
	for _, h := range s.hosts {
		stay := 0
		for _, conn := range s.conns[h.Name()] {
			if conn.RemoteAddr().(*net.TCPAddr).AddrPort().Addr() != left.Addr4() {
				stay++
			}
		}
		if h != left {
			h.awaitMetric(`carom_connections{service="web"}`, float64(stay))
		}
	}
}

// closeServedBy closes the connections that a host serves.
func (s *fourHosts) closeServedBy(served string) {
	for _, conn := range s.conns[served] {
		conn.Close()
	}
	delete(s.conns, served)
}

// loadFirstHost makes the first host serve more connections than the others, so that it redirects the last one.
func (s *fourHosts) loadFirstHost() {
	h1, others := s.hosts[0], s.hosts[1:]
	for _, h := range others {
		// Only an idle host is sure to serve its client. A second client goes to an idle peer as soon as that
		// peer's load notice has arrived.
		_, served := s.open(h, 0)
		require.Equal(s.t, h.Name(), served)
		h1.command("drain " + h.Name())
	}
	h1.awaitMetric(`carom_peers{state="draining"}`, 3)
	s.awaitPolicy("draining")
	require.Eventually(s.t, func() bool {
		asked, _ := s.open(h1, 0)
		defer asked.Close()
		next, _ := s.open(h1, 0)
		defer next.Close()
		return strings.HasPrefix(h1.explain(next).Why.Text, "the kernel served it")
	}, limit, 10*time.Millisecond, "with nowhere else to go, connections need not reach the router")
	for range 8 {
		_, served := s.open(h1, 0)
		require.Equal(s.t, "h1", served)
	}
	for _, h := range others {
		h1.command("undrain " + h.Name())
		h1.awaitMetric(fmt.Sprintf(`carom_peer_connections{peer=%q,service="web"}`, h.Name()), 1)
	}
	h1.awaitMetric(`carom_peers{state="up"}`, 3)
	s.awaitPolicy("up")
	_, served := s.open(h1, 50123)
	require.NotEqual(s.t, "h1", served)
}

// awaitPolicy waits until the first host's policy sees all others in a state, with fresh counts if they are
// eligible. It learns that later than the metrics do.
func (s *fourHosts) awaitPolicy(state string) {
	h1 := s.hosts[0]
	require.Eventually(s.t, func() bool {
		conn, _ := s.open(h1, 0)
		defer conn.Close()
		why := h1.explain(conn).Why
		return why.Known && !slices.ContainsFunc(why.Candidates, func(c choices.Candidate) bool {
			return c.ID != h1.Name() && (c.State != state || c.Eligible && !c.Fresh)
		})
	}, limit, 10*time.Millisecond)
}

// logUntilJoined returns the first host's log, up to the line in which a peer joins. It leaves out the warnings that a
// busy machine causes.
func (s *fourHosts) logUntilJoined() string {
	late := regexp.MustCompile(logtest.Late)
	var log strings.Builder
	for line := range strings.Lines(s.log.String()) {
		if !late.MatchString(line) {
			log.WriteString(line)
		}
		if strings.Contains(line, "host-joined") {
			break
		}
	}
	require.Contains(s.t, log.String(), "host-joined")
	return log.String()
}

// outputOf returns the output of a command on the first host.
func (s *fourHosts) outputOf(name, args string) string {
	h := s.hosts[0]
	switch name {
	case "run":
		return s.logUntilJoined()
	case "check":
		return strings.ReplaceAll(h.mustCall(args+" --config "+h.config), h.config, config.DefaultFile)
	case "reload":
		return strings.ReplaceAll(h.command(args), h.config, config.DefaultFile)
	case "version":
		return h.mustCall(args)
	case "remove": // only forget may follow
		s.requireExplanations()
		h.stop()
		defer s.awaitRemoval(h)
		return h.mustCall(args + " --config " + h.config)
	case "forget":
		failed, other := s.hosts[3], s.hosts[1]
		require.NoError(s.t, s.lab.PowerOff(failed.Host))
		other.awaitState(failed, status.Unreachable, status.Dead)
		return other.command(args)
	case "drain":
		defer time.AfterFunc(2*time.Second, func() { s.closeServedBy("h3") }).Stop()
	}
	return h.command(args)
}

// shape returns what is the same in each run: the set of lines, without numbers.
func shape(text string) []string {
	for _, r := range []struct{ old, new string }{
		{`#key=\w+`, "#key="},
		{`(\d+ms|\d+\.\ds|-) +no:`, "0ms no:"}, // the mean wait
		{`\d+(s|m|h\d+m|d)\b`, "0s"},
		{`\d+`, "0"},
		{`"?\[(h0 ?)+\]"?`, "[h0]"},
		{`connections\b`, "connection"},
		{`closing`, "established"},
		{` +`, " "},
	} {
		text = regexp.MustCompile(r.old).ReplaceAllString(text, r.new)
	}
	lines := strings.Split(strings.TrimSpace(text), "\n")
	slices.Sort(lines)
	return slices.Compact(lines)
}
