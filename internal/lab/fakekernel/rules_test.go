package fakekernel

import (
	"fmt"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/steer"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// A phase is a state of the router, and a column of the table.
type phase struct {
	name      string
	silence   time.Duration // since the last heartbeat
	failsOpen bool
}

var phases = [...]phase{
	{name: "running"},
	{name: "failing open", failsOpen: true},
	{name: "restarting", silence: time.Second},
	{name: "late", silence: 7 * time.Second}, // New flows wait no longer.
	{name: "gone", silence: 31 * time.Second},
}

// The last bytes of the addresses. The host has own and held, and holds the latter.
const client, own, held, peer, stranger = 1, 10, 11, 20, 30

// The ports. The services at sticky and game need the router, as does the one at api, whose clients wait briefly. None is
// at unused.
const web, sticky, api, dns, game, unused = 80, 81, 82, 53, 7000, 83

// A history is what has happened to a row's flow before its packet.
type history uint8

const (
	unknown    history = iota
	redirected         // The client's tuple is claimed.
	translated         // The tuple of the server's replies is claimed.
	replied            // The server has sent a datagram.
)

const arrives, leaves = false, true

// A row is a packet between a client of its own and an endpoint, with its verdict in each phase.
type row struct {
	name     string
	leaves   bool
	build    builder
	addr     byte
	port     uint16
	history  history
	verdicts verdicts
}

type verdicts [len(phases)]Verdict

var (
	neverSteered   = verdicts{Passed, Passed, Passed, Passed, Passed}
	alwaysCaptured = verdicts{Captured, Captured, Captured, Captured, Captured}
	failsOpen      = verdicts{Captured, Passed, Passed, Passed, Passed}
	capturedIfRuns = verdicts{Captured, Captured, Passed, Passed, Passed}
	copiedIfRuns   = verdicts{Copied, Copied, Passed, Passed, Passed}
	waitsUntilLate = verdicts{Captured, Captured, Dropped, Passed, Passed}
	waitsUntilGone = verdicts{Captured, Captured, Dropped, Dropped, Passed}
)

var table = []row{
	{"SYN", arrives, syn, own, web, unknown, failsOpen},
	{"SYN that needs the router", arrives, syn, own, sticky, unknown, waitsUntilLate},
	{"SYN after a brief wait", arrives, syn, own, api, unknown, capturedIfRuns},
	{"SYN for no service", arrives, syn, own, unused, unknown, neverSteered},
	{"SYN for a UDP service", arrives, syn, own, dns, unknown, neverSteered},
	{"SYN for a stranger", arrives, syn, stranger, web, unknown, neverSteered},
	{"segment", arrives, ack, own, sticky, unknown, neverSteered},
	{"FIN", arrives, fin, own, web, unknown, neverSteered},
	{"abort", arrives, abort, own, web, unknown, copiedIfRuns},
	{"datagram", arrives, dprtest.UDP, own, dns, unknown, failsOpen},
	{"datagram that needs the router", arrives, dprtest.UDP, own, game, unknown, waitsUntilLate},
	{"datagram of a session", arrives, dprtest.UDP, own, game, replied, capturedIfRuns},
	{"ICMP error", arrives, icmpError, own, dns, unknown, capturedIfRuns},
	{"reply to a probe", arrives, probeReply, own, web, unknown, capturedIfRuns},

	{"claimed SYN", arrives, syn, own, web, redirected, waitsUntilGone},
	{"claimed SYN after a brief wait", arrives, syn, own, api, redirected, capturedIfRuns},
	{"claimed segment after a brief wait", arrives, ack, own, api, redirected, waitsUntilGone},
	{"claimed segment", arrives, ack, own, web, redirected, waitsUntilGone},
	{"claimed FIN", arrives, fin, own, web, redirected, waitsUntilGone},
	{"claimed reset", arrives, reset, own, web, redirected, verdicts{Captured, Captured, Copied, Copied, Copied}},
	{"claimed datagram", arrives, dprtest.UDP, own, dns, redirected, waitsUntilGone},
	{"colliding SYN", arrives, syn, own, web, translated, verdicts{Captured, Dropped, Dropped, Dropped, Passed}},
	{"colliding segment", arrives, ack, own, web, translated, waitsUntilGone},
	{"colliding abort", arrives, abort, own, web, translated, verdicts{Copied, Copied, Dropped, Dropped, Passed}},
	{"colliding reset", arrives, reset, own, web, translated, alwaysCaptured},
	{"colliding datagram", arrives, dprtest.UDP, own, dns, translated, waitsUntilGone},

	{"segment for a peer", arrives, ack, peer, web, unknown, waitsUntilGone},
	{"reset for a peer", arrives, reset, peer, web, unknown, waitsUntilGone},
	{"datagram for a peer", arrives, dprtest.UDP, peer, dns, unknown, waitsUntilGone},
	{"probe of a peer's UDP service", arrives, syn, peer, dns, unknown, waitsUntilGone},
	{"ICMP error for a peer", arrives, icmpError, peer, dns, unknown, waitsUntilGone},
	{"datagram for a peer's TCP service", arrives, dprtest.UDP, peer, web, unknown, neverSteered},

	{"server's SYN-ACK", leaves, tcp(dprtest.SYN|dprtest.ACK, 1), own, web, unknown, copiedIfRuns},
	{"server's segment", leaves, ack, own, web, unknown, neverSteered},
	{"server's FIN", leaves, fin, own, web, unknown, copiedIfRuns},
	{"server's reset", leaves, reset, own, web, unknown, copiedIfRuns},
	{"server's refusal", leaves, tcp(dprtest.RST|dprtest.ACK, 0), own, web, unknown, capturedIfRuns},
	{"server's datagram", leaves, dprtest.UDP, own, dns, unknown, verdicts{Copied, Passed, Passed, Passed, Passed}},
	{"server's datagram that needs the router", leaves, dprtest.UDP, own, game, unknown, copiedIfRuns},
	{"server's ICMP error", leaves, icmpError, own, dns, unknown, copiedIfRuns},
	{"translated segment", leaves, ack, own, web, translated, verdicts{Captured, Captured, Captured, Captured, Passed}},
	{"held reset", leaves, reset, held, web, unknown, alwaysCaptured},
	{"abort at a held address", leaves, abort, held, web, unknown, copiedIfRuns},

	// These reach the client, the stack and the TUN in each phase. So they come last, and show that no packet is on its way.
	{"closing datagram", arrives, dprtest.UDP, own, unused, unknown, neverSteered},
	{"closing reply", leaves, dprtest.UDP, own, unused, unknown, neverSteered},
	{"ICMP error of no service", leaves, icmpError, own, unused, unknown, neverSteered},
	{"FIN of no service", leaves, fin, own, unused, unknown, neverSteered},
	{"reset", arrives, reset, own, web, unknown, verdicts{Copied, Copied, Copied, Copied, Copied}},
}

// A builder makes a packet that ends with the payload of the options.
type builder func(src, dst netip.AddrPort, o dprtest.Options) []byte

var (
	syn   = tcp(dprtest.SYN, 1)
	ack   = tcp(dprtest.ACK, 1)
	fin   = tcp(dprtest.FIN|dprtest.ACK, 1)
	abort = tcp(dprtest.RST|dprtest.ACK, 1)
	reset = tcp(dprtest.RST, 1)
)

func tcp(flags dprtest.Flags, seq uint32) builder {
	return func(src, dst netip.AddrPort, o dprtest.Options) []byte {
		o.Flags = flags
		o.Seq = seq
		return dprtest.TCP(src, dst, o)
	}
}

func icmpError(src, dst netip.AddrPort, o dprtest.Options) []byte {
	cause := dprtest.UDP(dst, src, o)
	return dprtest.PortUnreachable(src.Addr(), cause, len(cause))
}

func probeReply(_, endpoint netip.AddrPort, o dprtest.Options) []byte {
	o.Window = datapath.ProbeWindow
	return abort(endpoint, netip.AddrPortFrom(endpoint.Addr(), datapath.FirstProbePort), o)
}

// A trial plays one column of the table in one address family.
type trial struct {
	phase
	column int
	subnet netip.Prefix
}

func eachTrial(t *testing.T, f func(*testing.T, trial)) {
	for family, subnet := range map[string]string{"IPv4": "10.1.0.0/24", "IPv6": "fd01::/64"} {
		for i, p := range phases {
			t.Run(family+"/"+p.name, func(t *testing.T) { f(t, trial{p, i, netip.MustParsePrefix(subnet)}) })
		}
	}
}

func (tr trial) addr(last byte) netip.Addr {
	b := tr.subnet.Addr().AsSlice()
	b[len(b)-1] = last
	a, _ := netip.AddrFromSlice(b)
	return a
}

func (tr trial) state() (s datapath.State) {
	addrs := []netip.Addr{tr.addr(own), tr.addr(held), tr.addr(peer)} // The last was taken over.
	s.Services = []dpr.Service{
		{Name: "web", Proto: dpr.TCP, Port: web, Addrs: addrs},
		{Name: "sticky", Proto: dpr.TCP, Port: sticky, Addrs: addrs},
		{Name: "api", Proto: dpr.TCP, Port: api, Addrs: addrs},
		{Name: "dns", Proto: dpr.UDP, Port: dns, Addrs: addrs},
		{Name: "game", Proto: dpr.UDP, Port: game, Addrs: addrs},
	}
	s.Peers = []dpr.Peer{{Addrs: []netip.Addr{tr.addr(peer)}}}
	s.Treatments = map[string]datapath.Treatment{"sticky": {NeedsRouter: true}, "game": {NeedsRouter: true}}
	s.Treatments["api"] = datapath.Treatment{NeedsRouter: true, WaitsBriefly: true}
	s.RenewsWait = true
	s.Holds = map[netip.Addr]time.Time{tr.addr(held): time.Now().Add(time.Hour)}
	s.Timeouts = dpr.Timeouts{UDPNew: time.Hour, UDP: time.Hour}
	return s
}

const payloadLen = 48

// play sends the packet of each row, with its padded name as the payload.
func (tr trial) play(t *testing.T, claim func(steer.Tuple, uint32) bool, send func(name string, leaves bool, pkt []byte)) {
	for i, r := range table {
		src := netip.AddrPortFrom(tr.addr(client), uint16(30000+i))
		dst := netip.AddrPortFrom(tr.addr(r.addr), r.port)
		p := parse(r.build(src, dst, dprtest.Options{}))
		switch r.history {
		case redirected:
			require.True(t, claim(p.tuple, 0))
		case translated:
			require.True(t, claim(p.reverse, 0))
		case replied:
			send("", leaves, dprtest.UDP(dst, src, dprtest.Options{}))
		}
		if r.leaves {
			src, dst = dst, src
		}
		send(r.name, r.leaves, r.build(src, dst, dprtest.Options{Payload: fmt.Appendf(nil, "%*s", payloadLen, r.name)}))
	}
}

func (tr trial) check(t *testing.T, got map[string]Verdict) {
	names := map[Verdict]string{Dropped: "dropped", Passed: "passed", Captured: "captured", Copied: "copied"}
	for _, r := range table {
		if want := r.verdicts[tr.column]; got[r.name] != want {
			t.Errorf("%s: %s, but should be %s", r.name, names[got[r.name]], names[want])
		}
	}
}

func TestModelFollowsTheTable(t *testing.T) {
	eachTrial(t, func(t *testing.T, tr trial) {
		synctest.Test(t, func(t *testing.T) {
			r := NewRules()
			r.Apply(tr.state())
			r.Heartbeat()
			if tr.failsOpen {
				r.FailOpen()
			}
			time.Sleep(tr.silence)

			got := make(map[string]Verdict)
			tr.play(t, r.Add, func(name string, leaves bool, pkt []byte) {
				if leaves {
					got[name] = r.Leave(pkt)
				} else {
					got[name] = r.Arrive(pkt)
				}
			})
			tr.check(t, got)
		})
	})
}
