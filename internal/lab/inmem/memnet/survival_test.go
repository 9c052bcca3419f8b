package memnet

import (
	"bytes"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/seeded"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// Only the death of the serving host breaks a connection: random sequences of faults are played on
// a cluster in memory, in virtual time. This plays 3,600, which takes about an hour:
//
//	go test ./internal/lab/inmem/memnet -run TestSurvival -timeout 0 -rapid.checks=3600
//
// A failure prints the seed that reproduces the sequences. Goroutine scheduling varies, so it may take
// several runs to fail again.
func TestSurvival(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	seeded.Rapid(t, skip.Size(1, 5)) // Each sequence takes about a second of processor time.
	rapid.Check(t, func(rt *rapid.T) {
		hosts := rapid.IntRange(2, 5).Draw(rt, "hosts")
		events := rapid.SliceOfN(rapid.Custom(func(rt *rapid.T) event {
			return event{
				Kind:  faultKind(rapid.IntRange(0, int(kinds)-1).Draw(rt, "kind")),
				Host:  rapid.IntRange(0, hosts-1).Draw(rt, "host"),
				Sides: rapid.IntRange(1, 1<<hosts-2).Draw(rt, "sides"),
				Lasts: rapid.IntRange(1, 20).Draw(rt, "lasts"),
				Then:  rapid.IntRange(5, 20).Draw(rt, "then"),
				Also:  rapid.SampledFrom([]faultKind{none, none, none, routerStops, routerHangs}).Draw(rt, "also"),
			}
		}), 1, 8).Draw(rt, "events")
		if faults, log := play(t, hosts, events); len(faults) > 0 {
			rt.Fatalf("%d hosts, %v:\n%s\n%s", hosts, events, strings.Join(faults, "\n"), log)
		}
	})
}

// A faultKind is a type of fault.
type faultKind int

const (
	none faultKind = iota - 1
	routerStops
	routerHangs
	hostDies
	linkLost       // of one host
	partitioned    // hosts hear only those on their side; clients reach all
	reportsLost    // all of them
	reportsBlocked // one host gets no reports
	lossy          // 3 % of what a host sends and gets is lost
	kinds
	channelClosed // a firewall closes one host's control channel; not among the random faults
	clientsLost   // the clients' packets do not reach one host, which its peers still hear; not among them, either
)

func (k faultKind) String() string {
	return [...]string{"router stops", "router hangs", "host dies", "link lost", "parted", "reports lost", "deaf", "lossy"}[k]
}

// An event is a fault that lasts for some seconds. The next one starts some seconds after its end. A
// dead host stays dead until its next event of that kind, which switches it on again. Halfway through,
// the next host's router may fail, too; it recovers a little after everything else.
type event struct {
	Kind        faultKind
	Host        int
	Sides       int // the partition: one bit per host
	Lasts, Then int
	Also        faultKind
}

func (e event) String() string {
	also := ""
	if e.Also != none {
		also = fmt.Sprintf(", also %v", e.Also)
	}
	where := fmt.Sprintf(" %c", 'a'+e.Host)
	switch e.Kind {
	case partitioned:
		where = fmt.Sprintf(" %b", e.Sides)
	case reportsLost:
		where = ""
	}
	return fmt.Sprintf("{%v%s for %d s%s, %d s}", e.Kind, where, e.Lasts, also, e.Then)
}

// drops reports whether the network drops a packet between two hosts; -1 stands for the clients.
func (e *event) drops(from, to int, pkt []byte) bool {
	switch e.Kind {
	case linkLost:
		return from == e.Host || to == e.Host
	case partitioned:
		return from >= 0 && to >= 0 && e.Sides>>from&1 != e.Sides>>to&1
	case reportsLost:
		return isReport(pkt)
	case channelClosed:
		flow, _ := tcpFlow(pkt)
		return to == e.Host && flow[1].Port() == gue.Port
	case reportsBlocked:
		return to == e.Host && isReport(pkt)
	case clientsLost:
		return to == e.Host && bytes.Contains(pkt, clientAddr.AsSlice()) // also inside the tunnel
	}
	return false
}

// play runs events in a synctest bubble, and returns what they broke and the full timeline.
func play(t *testing.T, hosts int, events []event) (faults []string, log string) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestbed(t, hosts)
		c.run(func() {
			<-time.After(5 * time.Second)
			c.dial()
			<-time.After(5 * time.Second)
			for i := range events {
				c.playEvent(&events[i])
				c.dial()
			}
			c.since()
			if faults = c.listFailures(); len(faults) == 0 {
				faults = c.checkAsNew()
			}
		})
		log = c.log.text.String()
	})
	return faults, log
}

// dial connects clients to each host, and waits until they have succeeded or given up. If a link failed during a handshake, its
// host would keep a half-open socket, and later reset the connection that another host had served
// meanwhile.
func (c *testbed) dial() {
	for _, m := range c.machines {
		c.open(m, 'e')
		c.open(m, 's')
	}
	<-time.After(time.Second)
	await(dialFor, c.hasDialled)
}

func (c *testbed) hasDialled() bool { return !slices.ContainsFunc(c.sessions, (*session).isOpening) }

func (s *session) isOpening() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.by == nil && s.broken == ""
}

// await reports whether a condition comes true within a limit.
func await(limit time.Duration, condition func() bool) bool {
	for deadline := time.Now().Add(limit); !condition(); <-time.After(time.Second) {
		if time.Now().After(deadline) {
			return false
		}
	}
	return true
}

// playEvent plays an event, if it is allowed now.
func (c *testbed) playEvent(e *event) {
	m := c.machines[e.Host]
	if !c.isAllowed(e.Kind, m) {
		return
	}
	c.log.note("%v", e)
	end := c.begin(e, m)
	half := time.Duration(e.Lasts) * time.Second / 2
	<-time.After(half)
	also := func() {}
	// A router that starts with nothing pinned syncs with all serving hosts, so they must be reachable.
	starts := e.Kind == routerStops || e.Kind == hostDies
	if next := c.machines[(e.Host+1)%len(c.machines)]; e.Also != none && !starts && c.isAllowed(e.Also, next) {
		also = c.begin(&event{Kind: e.Also}, next)
	}
	<-time.After(half)
	end()
	<-time.After(alsoLater)
	also()
	c.log.note("over")
	<-time.After(time.Duration(e.Then) * time.Second)
}

const alsoLater = 3 * time.Second

// isAllowed reports whether a fault is allowed now. If half of the hosts are silent, the others blame the
// network, except in a cluster of two. And a host that starts while its only peer is dead cannot ask
// anybody who owns which address.
func (c *testbed) isAllowed(k faultKind, m *machine) bool {
	dead := 0
	for _, o := range c.machines {
		if o.bootCount.Load() < 0 {
			dead++
		}
	}
	switch on := m.bootCount.Load() > 0; {
	case k == hostDies && on:
		return 2*(dead+1) < len(c.machines) || len(c.machines) == 2 && dead == 0
	case k == routerStops:
		return on && (dead == 0 || len(c.machines) > 2)
	default:
		return on || k == hostDies
	}
}

// begin starts the event, and returns a function that ends it.
func (c *testbed) begin(e *event, m *machine) (end func()) {
	switch e.Kind {
	case routerStops:
		m.stopRouter()
		return m.startRouter
	case routerHangs:
		m.freeze()
		return m.thaw
	case hostDies:
		if m.bootCount.Load() > 0 {
			m.powerOff()
			return func() {}
		}
		m.boot()
		return m.startRouter // later than its kernel
	case lossy:
		worse := cable
		worse.Loss = 0.03
		must(m.endpoint.Load().SetLink(worse))
		return func() { must(m.endpoint.Load().SetLink(cable)) }
	}
	c.fault.Store(e)
	return func() { c.fault.Store(nil) }
}

// maxSessionStall is how long a connection may stall when there is no fault.
const maxSessionStall = 45 * time.Second

// since waits as long as any connection may need to resume. TCP doubles its retransmission timeout each
// time. If only the ACK was lost, the backoff continues even though data arrived.
func (c *testbed) since() {
	c.log.note("calm")
	since := time.Now()
	for _, s := range c.sessions {
		for s.isRecovering(since) {
			<-time.After(time.Second)
		}
	}
}

// resetLimit is how long the client of a dead host may wait for its reset, as docs/OPERATING.md says: a minute
// after a reboot, and the time until the host is dead.
const resetLimit = 90 * time.Second

// isRecovering reports whether a connection has neither resumed nor been reset yet, but still has time to.
func (s *session) isRecovering(since time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.awaitsReset() {
		return time.Since(since) < resetLimit+since.Sub(s.last)
	}
	return s.by != nil && s.broken == "" && !s.last.After(since) && time.Since(since) < maxSessionStall+max(since.Sub(s.last), 2*s.gap)
}

// awaitsReset reports whether the client must be told that its server has died, and has not been yet. Only
// the host that it dialled can tell a client that does not send. The caller holds the lock.
func (s *session) awaitsReset() bool {
	orphaned := s.by != nil && s.broken == "" && s.by.bootCount.Load() != s.serverBoot
	return orphaned && (s.kind == 'e' || s.entryBoot > 0 && s.entry.bootCount.Load() == s.entryBoot)
}

// listFailures lists the connections that never opened, that broke or hang though their server lives, and that were
// not reset though it has died. Clients dial only while there is no fault, other than dead hosts.
func (c *testbed) listFailures() (faults []string) {
	for _, s := range c.sessions {
		s.mu.Lock()
		still := time.Since(s.last)
		switch {
		case s.by == nil:
			faults = append(faults, fmt.Sprintf("%c-connection to %s never opened: %s", s.kind, s.entry.name(), s.broken))
		case s.awaitsReset():
			s.broken = fmt.Sprintf("has waited %v for its reset", still)
			faults = append(faults, s.String())
		case strings.HasPrefix(s.broken, "broken"):
			faults = append(faults, s.String())
		case s.broken == "" && still > maxSessionStall && s.by.bootCount.Load() == s.serverBoot:
			s.broken = fmt.Sprintf("stands still for %v", still)
			faults = append(faults, s.String())
		}
		s.mu.Unlock()
	}
	return faults
}

// checkAsNew switches all hosts on, and returns what is left of the faults in their routers.
func (c *testbed) checkAsNew() (faults []string) {
	c.log.note("as new?")
	awaitSummaries := func(what string, wanted func(*machine, launch.Summary) bool) {
		for _, m := range c.machines {
			if len(faults) == 0 && m.bootCount.Load() > 0 && !await(resetLimit, func() bool { return wanted(m, launch.Summarize(m.node, "web")) }) {
				faults = append(faults, fmt.Sprintf("in the end %s never %s: %+v", m.name(), what, launch.Summarize(m.node, "web")))
			}
		}
	}
	closeAll := func() {
		c.endSessions()
		awaitSummaries("counts no connection", func(_ *machine, v launch.Summary) bool { return v.Conns == 0 })
	}
	closeAll()
	for _, m := range c.machines {
		if m.bootCount.Load() < 0 {
			m.boot()
			m.startRouter()
		}
	}
	awaitSummaries("takes all hosts for up", func(_ *machine, v launch.Summary) bool { return len(v.Up) == len(c.machines) })
	before := make(map[*machine]launch.Summary)
	for _, m := range c.machines {
		before[m] = launch.Summarize(m.node, "web")
	}
	awaitSummaries("redirects", func(m *machine, v launch.Summary) bool {
		c.open(m, 'e')
		return v.Redirected > before[m].Redirected
	})
	awaitSummaries("gets responses to its queries", func(m *machine, v launch.Summary) bool { return v.QueryResponses > before[m].QueryResponses })
	awaitSummaries("resets a stray packet", func(m *machine, _ launch.Summary) bool { return c.resetsStray(m) })
	await(dialFor, c.hasDialled)
	faults = append(faults, c.listFailures()...)
	closeAll()
	return faults
}

func (c *testbed) endSessions() {
	for _, s := range c.sessions {
		s.end()
	}
	c.sessions = nil
}

// resetsStray sends a machine an ACK of a connection that does not exist, and reports whether it is reset.
func (c *testbed) resetsStray(m *machine) bool {
	const strayPort = 1 // no session has it
	from := netip.AddrPortFrom(c.clients.Addrs()[0], strayPort)
	ack := dprtest.TCP(from, netip.AddrPortFrom(m.frontend, 80), dprtest.Options{Flags: dprtest.ACK, Seq: 1, Ack: 1})
	reset := fmt.Sprintf("%s resets %v,", m.name(), from)
	_, err := c.clients.Write([]dpr.Packet{{Buf: ack, Len: len(ack)}})
	must(err)
	<-time.After(100 * time.Millisecond)
	c.log.mu.Lock()
	defer c.log.mu.Unlock()
	return strings.Contains(c.log.text.String(), reset)
}

// String describes a session. The caller holds its lock.
func (s *session) String() string {
	return fmt.Sprintf("%c-connection to %s, served by %s: %s", s.kind, s.entry.name(), s.by.name(), s.broken)
}
