package endtoend

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/command/config"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/choices"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// The manual shows what the commands print on four hosts. After a change to their output,
// this updates its pages:
//
//	CAROM_LONG=1 go test ./internal/lab/endtoend -run TestOperating -args -write
var write = flag.Bool("write", false, "write the output of the commands into the manual, instead of comparing it")

const operating = "../../../docs/OPERATING.md"

// operatingPages show commands with their output.
var operatingPages = []string{"MONITORING.md", "OPERATING.md", "TROUBLESHOOTING.md"}

// commandOrder is the order in which the shown commands run, on whichever page they are. Some change what later ones print.
var commandOrder = strings.Fields("check reload version run status explain flows drain undrain events doctor page remove forget")

// shownCommand matches a command in a block. The lines after it are its output, up to the next command or the end.
var shownCommand = regexp.MustCompile("(?m)^\\$ carom (\\w+)(.*)\n((?:[^$`\n].*\n|\n)*)")

// A fourHosts is a site of four hosts, configured as an operator would do it.
type fourHosts struct{ *site }

func newFourHosts(t *testing.T) *fourHosts {
	s := &fourHosts{newLAN(t, "h1", "h2", "h3", "h4")}
	s.useDefaultTables()
	for _, h := range s.hosts {
		h.config["services"] = "[{name: web, port: 80}]"
		delete(h.config, "period")
	}
	s.launchRouters()
	s.awaitPaths()
	return s
}

// open holds a connection from a port, or any if it is 0.
func (s *fourHosts) open(at *host, port int) *connection {
	s.t.Helper()
	c, err := s.dialFrom("tcp", port, at)
	require.NoError(s.t, err)
	require.NoError(s.t, s.hold(c))
	return c
}

func TestOperating(t *testing.T) {
	t.Parallel()
	logtest.Expect(t, logtest.Outage)
	s := newFourHosts(t)
	s.loadFirstHost()
	texts := make(map[string]string)
	for _, page := range operatingPages {
		texts[page] = readFile(t, "../../../docs/"+page)
		for _, m := range shownCommand.FindAllStringSubmatch(texts[page], -1) {
			require.Contains(t, commandOrder, m[1], page)
		}
	}
	for _, name := range commandOrder {
		for _, page := range operatingPages {
			texts[page] = shownCommand.ReplaceAllStringFunc(texts[page], func(block string) string {
				if m := shownCommand.FindStringSubmatch(block); m[1] == name {
					return "$ carom " + name + m[2] + "\n" + s.checkOutput(name, strings.Fields(m[2]), m[3])
				}
				return block
			})
		}
	}
	if *write {
		for page, text := range texts {
			require.NoError(t, os.WriteFile("../../../docs/"+page, []byte(text), 0o644))
		}
	}
}

// checkOutput runs a command, and compares its output with the documented one. It returns what the page should show.
func (s *fourHosts) checkOutput(name string, args []string, documented string) string {
	command := fmt.Sprintf("carom %s %s", name, strings.Join(args, " "))
	switch {
	case *write:
		return s.outputOf(name, args)
	case name == "status" || name == "doctor":
		// On a busy machine, a late report or a lost probe changes these for a moment.
		await(s.t, command+" prints\n"+documented, func() (string, bool) {
			prints, exit := s.hosts[0].carom(name, args...)
			return prints, exit == 0 && slices.Equal(shape(prints), shape(documented))
		})
	default:
		prints := s.outputOf(name, args)
		require.Equal(s.t, shape(documented), shape(prints), "%s prints\n%s", command, prints)
	}
	return documented
}

// Any host can say which host serves a connection, and which is its entry host.
func (s *fourHosts) requireExplanations() {
	t, redirected, random := s.t, 0, rand.New(rand.NewPCG(1, 2))
	for range 200 {
		at := s.hosts[random.IntN(2)*random.IntN(len(s.hosts))] // mostly the first one
		conn := s.open(at, 0)
		s.requireExplanation(s.hosts[random.IntN(len(s.hosts))], conn)
		if conn.isRedirected() {
			redirected++
		}
	}
	require.Positive(t, redirected)
	t.Logf("200 of 200 are right, %d of them redirected", redirected)

	// A client's kernel may give one port to several connections, if they dial different hosts.
	const sharedPort = 20000 // The kernel never chooses this one.
	first, second := s.open(s.hosts[0], sharedPort), s.open(s.hosts[1], sharedPort)
	s.requireExplanation(s.hosts[2], first)
	s.requireExplanation(s.hosts[2], second)
}

// requireExplanation requires that a host knows a connection's entry host, its serving host, and the reason for the choice.
func (s *fourHosts) requireExplanation(asked *host, conn *connection) {
	s.t.Helper()
	x := asked.explain(conn)
	require.Equal(s.t, conn.LocalAddr().String(), x.Client.String())
	require.Equal(s.t, conn.entry, x.EntryHost)
	require.Equal(s.t, conn.server, x.ServingHost)
	require.True(s.t, x.Why.Known)
	require.Len(s.t, x.Why.Candidates, len(s.hosts))
}

// explain asks a host about a connection. The command prints a line for each connection from the client's port.
func (h *host) explain(conn net.Conn) inspect.Explanation {
	h.t.Helper()
	output := h.mustCarom("explain", "--json", conn.LocalAddr().String())
	for line := range strings.Lines(output) {
		var x inspect.Explanation
		require.NoError(h.t, json.Unmarshal([]byte(line), &x), output)
		if x.Frontend.String() == conn.RemoteAddr().String() {
			return x
		}
	}
	require.FailNow(h.t, "the connection is not explained", "it has dialled %v:\n%s", conn.RemoteAddr(), output)
	return inspect.Explanation{}
}

// awaitRemoval waits until the others serve no connections that were dialled at a host that has left.
func (s *fourHosts) awaitRemoval(left *host) {
	for _, h := range s.hosts {
		stay := 0
		for _, c := range s.held {
			if c.server == h.Name() && c.entry != left.Name() {
				stay++
			}
		}
		if h != left {
			h.awaitMetric(`carom_connections{service="web"}`, stay)
		}
	}
}

// loadFirstHost makes the first host serve more connections than the others, so that it redirects the last one.
func (s *fourHosts) loadFirstHost() {
	h1, others := s.hosts[0], s.hosts[1:]
	for _, h := range others {
		// Only an idle host is sure to serve its client. A second client goes to an idle peer as soon as that
		// peer's load notice has arrived.
		require.Equal(s.t, h.Name(), s.open(h, 0).server)
		h1.mustCarom("drain", h.Name())
	}
	h1.awaitMetric(`carom_peers{state="draining"}`, 3)
	s.awaitPolicy("draining")
	require.Eventually(s.t, func() bool {
		asked := s.open(h1, 0)
		defer asked.Close()
		next := s.open(h1, 0)
		defer next.Close()
		return strings.HasPrefix(h1.explain(next).Why.Text, "the kernel served it")
	}, waitLimit, 10*time.Millisecond, "with nowhere else to go, connections need not reach the router")
	for range 8 {
		require.Equal(s.t, "h1", s.open(h1, 0).server)
	}
	for _, h := range others {
		h1.mustCarom("undrain", h.Name())
		h1.awaitMetric(fmt.Sprintf(`carom_peer_connections{peer=%q,service="web"}`, h.Name()), 1)
	}
	h1.awaitMetric(`carom_peers{state="up"}`, 3)
	s.awaitPolicy("up")
	require.NotEqual(s.t, "h1", s.open(h1, 50123).server)
}

// awaitPolicy waits until the first host's policy sees all others in a state, with fresh counts if they are
// eligible. It learns that later than the metrics do.
func (s *fourHosts) awaitPolicy(state string) {
	h1 := s.hosts[0]
	require.Eventually(s.t, func() bool {
		conn := s.open(h1, 0)
		defer conn.Close()
		why := h1.explain(conn).Why
		return why.Known && !slices.ContainsFunc(why.Candidates, func(c choices.Candidate) bool {
			return c.ID != h1.Name() && (c.State != state || c.Eligible && !c.Fresh)
		})
	}, waitLimit, 10*time.Millisecond)
}

// logUntilJoined returns the first host's log, up to the line in which a peer joins. It leaves out the warnings that a
// busy machine causes.
func (s *fourHosts) logUntilJoined() string {
	late := regexp.MustCompile(logtest.Late)
	var log strings.Builder
	for line := range strings.Lines(s.hosts[0].router.Output()) {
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
func (s *fourHosts) outputOf(name string, args []string) string {
	h := s.hosts[0]
	switch name {
	case "run":
		return s.logUntilJoined()
	case "check", "reload":
		return strings.ReplaceAll(h.mustCarom(name, args...), h.writeConfig(), config.DefaultFile)
	case "remove": // only forget may follow
		s.requireExplanations()
		h.stopRouter(unix.SIGTERM)
		defer s.awaitRemoval(h)
	case "forget":
		failed, other := s.hosts[3], s.hosts[1]
		require.NoError(s.t, s.lab.PowerOff(failed.Host))
		other.awaitState(failed, status.Unreachable, status.Dead)
		return other.mustCarom(name, args...)
	case "events":
		// The document shows only the latest drain, so the other events are left out.
		lines := slices.Collect(strings.Lines(h.mustCarom(name, args...)))
		ofDrains := slices.DeleteFunc(lines, func(line string) bool { return !strings.Contains(line, "(by h1)") })
		return strings.Join(ofDrains[max(len(ofDrains)-2, 0):], "")
	case "drain":
		drain := h.SpawnForTest(s.t, h.command(name, args...))
		await(s.t, "the drain has counted the connections", func() (string, bool) {
			return drain.Output(), strings.Contains(drain.Output(), "It serves")
		})
		s.closeHeld(func(c *connection) bool { return c.server == "h3" })
		require.NoError(s.t, drain.Wait(), drain.Output())
		return drain.Output()
	}
	return h.mustCarom(name, args...)
}

// shape returns what is the same in each run: the set of lines, without numbers.
func shape(text string) []string {
	for _, r := range []struct{ old, new string }{
		{`#key=\w+`, "#key="},
		{`; the open connections decided[^.]*`, ""}, // if the connections have become idle meanwhile
		{`(\d+ms|\d+\.\ds|-) +no:`, "0ms no:"},      // the mean wait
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

// awaitPaths waits until all hosts are up, and all paths between them work.
func (s *site) awaitPaths() {
	s.t.Helper()
	require.EventuallyWithT(s.t, func(t *assert.CollectT) {
		v, err := s.hosts[0].fetchCluster()
		require.NoError(t, err)
		require.Len(t, v.Hosts, len(s.hosts))
		for _, h := range v.Hosts {
			require.Equal(t, "up", h.State)
			require.Len(t, h.Paths, len(s.hosts)-1)
			for _, p := range slices.Concat(slices.Collect(maps.Values(h.Paths))...) {
				require.True(t, p.OK, "%v: %s", p.Frontend, p.Why)
			}
		}
	}, waitLimit, 50*time.Millisecond)
}
