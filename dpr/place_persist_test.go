package dpr_test

import (
	"encoding/binary"
	"maps"
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/flow/flowcount"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/lb"
)

const persistence = 5 * time.Minute

// What becomes of a new flow, if no host gets it.
const dropped, wasReset = "dropped", "reset"

// setCandidates makes both services persistent. Hosts are usable, unless a word says otherwise.
func (b *fixture) setCandidates(states map[string]string, edits ...func(*choice.Constraints)) {
	r := &choice.Constraints{Persistence: persistence}
	for i, id := range []string{"self", "h2", "h3"} {
		c := choice.Candidate{ID: id, Hash: uint32(i + 1), Usable: states[id] == "", Awaited: states[id] == "awaited"}
		if i == 0 {
			c.ID = ""
		}
		r.Hosts = append(r.Hosts, c)
	}
	for _, edit := range edits {
		edit(r)
	}
	require.NoError(b.t, b.SetConstraints("web", *r))
	require.NoError(b.t, b.SetConstraints("dns", *r))
}

// A persistentClient is a client that opens flows from ever new ports.
type persistentClient struct {
	*fixture
	from, to netip.AddrPort
}

// dial opens a flow, and returns who gets it. With port 53 it is UDP.
func (v *persistentClient) dial() string {
	v.from = netip.AddrPortFrom(v.from.Addr(), v.from.Port()+1)
	data := dprtest.TCP(v.from, v.to, dprtest.Options{Flags: syn, Seq: uint32(v.from.Port())})
	if v.to.Port() == 53 {
		data = dprtest.UDP(v.from, v.to, dprtest.Options{})
	}
	return v.hostOf(v.fixture.fromNetwork(data))
}

func (b *fixture) hostOf(p dpr.Packet) string {
	if p.Verdict == dpr.ToPeer {
		return map[dpr.PeerID]string{b.PeerID("h2"): "h2", b.PeerID("h3"): "h3"}[p.Peer]
	}
	return map[dpr.Verdict]string{dpr.ToStack: "self", dpr.Drop: dropped, dpr.ToNetwork: wasReset}[p.Verdict]
}

// refuseAt lets a peer refuse the last SYN, and returns who gets it next.
func (v *persistentClient) refuseAt(peer string) string {
	v.fromPeer(peer, dprtest.TCP(v.to, v.from, dprtest.Options{Flags: rstAck, Ack: uint32(v.from.Port()) + 1, Window: refusalWindow}))
	return v.hostOf(v.takeDeferred()[0])
}

// complete lets a host reply to the last SYN, and acknowledges that reply, or guesses its number.
func (v *persistentClient) complete(host string, guesses bool) {
	if v.proto() == dpr.UDP {
		return
	}
	const isn = 7000
	seq := uint32(v.from.Port()) + 1
	v.fromPeer(host, dprtest.TCP(v.to, v.from, dprtest.Options{Flags: syn | ack, Seq: isn, Ack: seq})) // "self" is no peer
	v.fromNetwork(dprtest.TCP(v.from, v.to, dprtest.Options{Flags: ack, Seq: seq, Ack: map[bool]uint32{false: isn + 1, true: isn + 2}[guesses]}))
}

// next returns another client. With IPv6 it has another /64.
func (v *persistentClient) next() *persistentClient {
	addr := v.from.Addr().Next()
	if b := addr.As16(); addr.Is6() {
		binary.BigEndian.PutUint64(b[:], binary.BigEndian.Uint64(b[:])+1)
		addr = netip.AddrFrom16(b)
	}
	return &persistentClient{v.fixture, netip.AddrPortFrom(addr, 1000), v.to}
}

func eachPersistentClient(t *testing.T, cfg dpr.Config, test func(t *testing.T, v *persistentClient)) {
	for name, ends := range map[string]dpr.FlowKey{
		"TCP": {Client: client, Frontend: vip}, "TCP6": {Client: client6, Frontend: vip6},
		"UDP": {Client: client, Frontend: dns}, "UDP6": {Client: client6, Frontend: dns6},
	} {
		t.Run(name, func(t *testing.T) {
			v := &persistentClient{newFixture(t, cfg), ends.Client, ends.Frontend}
			v.setCandidates(nil)
			test(t, v)
		})
	}
}

func (v *persistentClient) proto() dpr.Proto {
	return map[uint16]dpr.Proto{80: dpr.TCP, 53: dpr.UDP}[v.to.Port()]
}

func TestIPv6ClientIsKnownByItsPrefix(t *testing.T) {
	for name, tt := range map[string]struct{ first, second, want string }{
		"a new temporary address": {"2001:db8:c::a", "2001:db8:c:0:8000::b", "h2"},
		"the next /64":            {"2001:db8:c::a", "2001:db8:c:1::a", "h3"},
		"the frontend's /64":      {"2001:db8:f::a", "2001:db8:f::b", "h3"},
		"NAT64":                   {"64:ff9b::192.0.2.1", "64:ff9b::192.0.2.2", "h3"},
		"NAT64 for local use":     {"64:ff9b:1:7::192.0.2.1", "64:ff9b:1:7::192.0.2.2", "h3"},
	} {
		for _, to := range []netip.AddrPort{vip6, dns6} {
			dial := func(b *fixture, from string) string {
				return (&persistentClient{b, netip.AddrPortFrom(netip.MustParseAddr(from), 1000), to}).dial()
			}
			entry := newFixture(t, dpr.Config{})
			entry.setCandidates(nil)
			require.Equal(t, "h2", dial(entry, tt.first), name)

			restarted := newFixture(t, dpr.Config{})
			restarted.setCandidates(nil)
			for template := range entry.Templates(entry.now) {
				restarted.MergeTemplate(&template, restarted.now)
			}
			for _, b := range []*fixture{entry, restarted} {
				b.choose("h3")
				require.Equal(t, tt.want, dial(b, tt.second), name)
			}
		}
	}
}

func TestClientFollowsItsFirstFlow(t *testing.T) {
	eachPersistentClient(t, dpr.Config{}, func(t *testing.T, v *persistentClient) {
		require.Equal(t, "h2", v.dial())
		v.choose("self")
		other := v.next()
		require.Equal(t, "self", other.dial())
		v.choose("h3")
		require.Equal(t, []string{"h2", "self"}, []string{v.dial(), other.dial()})

		v.advance(persistence - time.Second)
		v.RenewTemplate(v.proto(), dpr.FlowKey{Client: v.from, Frontend: v.to}, "h3", v.now)
		v.advance(time.Second)
		v.ExpireTemplates(v.now)
		require.Equal(t, []string{"h2", "h3"}, []string{v.dial(), other.dial()}, "only the first has a flow, wherever that is")

		require.NoError(t, v.SetConstraints(map[dpr.Proto]string{dpr.TCP: "web", dpr.UDP: "dns"}[v.proto()], choice.Constraints{}))
		require.Equal(t, "h3", v.dial())
		v.ExpireTemplates(v.now)
		require.Empty(t, slices.Collect(v.Templates(v.now)))
	})
}

func TestTemplateHoldsForAllPortsAtOneAddress(t *testing.T) {
	second := netip.MustParseAddr("198.51.100.11")
	b := newFixture(t, dpr.Config{Services: []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 443, Addrs: []netip.Addr{vip.Addr(), second}}}})
	b.setCandidates(nil)
	require.Equal(t, "h2", (&persistentClient{b, client, vip}).dial())
	b.choose("h3")
	require.Equal(t, "h2", (&persistentClient{b, client, netip.AddrPortFrom(vip.Addr(), 443)}).dial())
	require.Equal(t, "h3", (&persistentClient{b, client, netip.AddrPortFrom(second, 443)}).dial())
	require.Equal(t, "h3", (&persistentClient{b, client, dns}).dial(), "another service")
	require.EqualValues(t, 80, b.Hash(dpr.TCP, dpr.FlowKey{Client: client6, Frontend: vip6}).Object, "the service has several ports")
}

func TestClientWaitsOrMoves(t *testing.T) {
	eachPersistentClient(t, dpr.Config{}, func(t *testing.T, v *persistentClient) {
		require.Equal(t, "h2", v.dial())
		v.choose("h3")
		v.setCandidates(map[string]string{"h2": "awaited"})
		require.Equal(t, dropped, v.dial())
		v.setCandidates(nil)
		require.Equal(t, "h2", v.dial())
		v.setCandidates(map[string]string{"h2": "unhealthy"})
		require.Equal(t, "h3", v.dial())
		v.choose("self")
		require.Equal(t, "h3", v.dial(), "flows that begin together agree")
		v.complete("h3", false)
		v.setCandidates(nil)
		v.choose("h2")
		require.Equal(t, "h3", v.dial(), "it does not go back")
	})
}

func TestFloodEvictsNoClient(t *testing.T) {
	eachPersistentClient(t, dpr.Config{MaxFlows: 256}, func(t *testing.T, v *persistentClient) {
		require.Equal(t, "h2", v.dial())
		v.choose("h3")
		late := v.next()
		for range 1000 {
			late.dial()
			late = late.next()
		}
		require.Len(t, slices.Collect(v.Templates(v.now)), 512)
		require.Equal(t, flowcount.Usage{Used: 512, Limit: 512}, v.Usage()[flowcount.BoundClients])
		for range 300 { // the flood's flows end, and its templates stay
			v.advance(time.Second / 4)
		}
		require.Equal(t, "h2", v.dial())
		require.Equal(t, "self", late.dial())

		v.setCandidates(map[string]string{"self": "unhealthy"})
		hosts := map[string]int{}
		for other := late.next(); hosts["h2"] == 0 || hosts["h3"] == 0; other = other.next() {
			first := other.dial()
			require.Equal(t, first, other.dial())
			hosts[first]++
			require.Less(t, hosts[first], 30)
		}

		v.setCandidates(nil)
		v.advance(persistence - time.Minute)
		v.ExpireTemplates(v.now)
		require.Equal(t, "self", late.dial(), "there is room, but it has had none")
		v.advance(2 * persistence)
		require.Equal(t, "h3", late.next().dial())
	})
}

func TestOnlyTheFirstSYNMovesATemplate(t *testing.T) {
	v := &persistentClient{newFixture(t, dpr.Config{}), client, vip}
	v.setCandidates(nil)
	require.Equal(t, "h2", v.dial())
	first := *v
	require.Equal(t, "h2", v.dial())
	v.choose("h3")
	require.Equal(t, "h3", first.refuseAt("h2"))
	v.choose("self")
	require.Equal(t, "h3", v.refuseAt("h2"), "it follows the first")
	first.complete("h3", false)
	require.Equal(t, "h3", v.dial())
	require.Equal(t, "self", v.refuseAt("h3"))
	v.complete("self", false)
	require.Equal(t, "h3", v.dial())
}

// A forger sees no SYN-ACK, so it cannot acknowledge one.
func TestOnlyACompletedHandshakeMovesAClient(t *testing.T) {
	for name, leaveH2 := range map[string]func(v *persistentClient) string{
		"the first SYN is refused": func(v *persistentClient) string { return v.refuseAt("h2") },
		"the host drains": func(v *persistentClient) string {
			v.setCandidates(map[string]string{"h2": "draining"})
			return v.dial()
		},
	} {
		for _, next := range []string{"h3", "self"} {
			for _, ends := range [][2]netip.AddrPort{{client, vip}, {client6, vip6}} {
				for _, isForged := range []bool{false, true} {
					v := &persistentClient{newFixture(t, small), ends[0], ends[1]}
					v.setCandidates(nil)
					require.Equal(t, "h2", v.dial())
					v.choose(next)
					other := leaveH2(v)
					require.Contains(t, []string{"h3", "self"}, other, name)
					v.complete(other, isForged)
					v.setCandidates(nil)
					require.Equal(t, map[bool]string{false: other, true: "h2"}[isForged], v.dial(), name)
				}
			}
		}
	}
}

func TestBoundClientHasOneSubstitute(t *testing.T) {
	eachPersistentClient(t, small, func(t *testing.T, v *persistentClient) {
		require.Equal(t, "h2", v.dial())
		v.complete("h2", false)
		require.Equal(t, "h2", v.dial())
		if v.proto() == dpr.UDP {
			require.Equal(t, dpr.Drop, v.fromPeer("h2", v.portUnreachable()).Verdict)
		}

		substitutes := map[string]bool{}
		for _, preferred := range []string{"h3", "self", "h3", "self"} {
			v.choose(preferred)
			host := v.dial() // from another port
			if v.proto() == dpr.TCP {
				host = v.refuseAt("h2")
			}
			v.complete(host, false)
			substitutes[host] = true
		}
		require.Len(t, substitutes, 1)
		require.Subset(t, []string{"h3", "self"}, slices.Collect(maps.Keys(substitutes)))

		v.advance(time.Minute)
		require.Equal(t, "h2", v.dial(), "the client is still bound")
	})
}

// portUnreachable returns the marked error with which a peer refuses the last datagram.
func (v *persistentClient) portUnreachable() []byte {
	datagram := dprtest.UDP(v.from, v.to, dprtest.Options{})
	if v.to.Addr().Is6() {
		return dprtest.ICMPError(v.to.Addr(), datagram, 1, 4, refusalWindow, 8)
	}
	return dprtest.ICMPError(v.to.Addr(), datagram, 3, 3, refusalWindow, 8)
}

// A deploy has moved a client to h3, and then its entry host's router restarts. The client still has a flow at its old
// host, and one peer has an old copy of the template.
func TestOldFlowDoesNotBringAClientBack(t *testing.T) {
	for _, ages := range [][]time.Duration{{time.Minute, time.Second}, {time.Second, time.Minute}} {
		v := &persistentClient{newFixture(t, small), client, vip}
		v.setCandidates(nil, func(c *choice.Constraints) { c.TemplatesUnsynced = true })
		hostAtAge := map[time.Duration]uint32{time.Minute: 1, time.Second: 3}
		for _, age := range ages {
			v.RenewTemplate(dpr.TCP, dpr.FlowKey{Client: client, Frontend: vip}, "", v.now)
			v.MergeTemplate(&choice.Template{Service: "web", Client: client.Addr(), Frontend: vip.Addr(), Host: hostAtAge[age], Idle: age}, v.now)
		}
		v.setCandidates(nil)
		require.Equal(t, "h3", v.dial())
	}
}

func TestClientsMoveAtOnce(t *testing.T) {
	for port := range uint16(800) { // with some ports, the two handshakes collide
		first := &persistentClient{newFixture(t, small), netip.AddrPortFrom(client.Addr(), port), vip}
		second := first.next()
		first.setCandidates(nil)
		require.Equal(t, "h2h2", first.dial()+second.dial())
		first.choose("h3")
		first.setCandidates(map[string]string{"h2": "draining"})
		require.Equal(t, "h3h3", first.dial()+second.dial())
		first.complete("h3", false)
		second.complete("h3", false)
		first.setCandidates(nil)
		require.Equal(t, "h3h3", first.dial()+second.dial())
	}
}

func TestMergedTemplates(t *testing.T) {
	v := &persistentClient{newFixture(t, dpr.Config{}), client, vip}
	merge := func(host uint32, idle time.Duration, provisional bool) string {
		v.MergeTemplate(&choice.Template{Service: "web", Client: client.Addr(), Frontend: vip.Addr(), Host: host, Idle: idle, Provisional: provisional}, v.now)
		defer v.advance(time.Second)
		return v.dial()
	}
	require.Equal(t, "h2", merge(3, 0, false), "the service is not persistent")
	v.setCandidates(nil, func(r *choice.Constraints) { r.TemplatesUnsynced = true })
	require.Equal(t, "h2", v.dial())
	require.Equal(t, "h3", merge(3, time.Minute, false), "a provisional one gives way")
	require.Equal(t, "h3", merge(2, time.Minute, false), "an older one")
	require.Equal(t, "h3", merge(2, 0, true), "a provisional one")
	require.Equal(t, "h3", merge(2, -time.Hour, false), "one from the future")
	require.Equal(t, "self", merge(1, 0, false), "a newer one")
	for _, odd := range []choice.Template{{}, {Service: "web"}, {Service: "web", Client: client.Addr(), Frontend: router}} {
		v.MergeTemplate(&odd, v.now)
	}
	require.Len(t, slices.Collect(v.Templates(v.now)), 1)
}

// A client has come while its router was new. Long afterwards, a peer that restarts brings an outdated copy.
func TestTemplateIsNotProvisionalForEver(t *testing.T) {
	for name, use := range map[string]func(*persistentClient){
		"a new flow": func(v *persistentClient) { v.dial() },
		"an open flow": func(v *persistentClient) {
			v.RenewTemplate(dpr.TCP, dpr.FlowKey{Client: v.from, Frontend: v.to}, "h2", v.now)
		},
	} {
		v := &persistentClient{newFixture(t, small), client, vip}
		v.setCandidates(nil, func(r *choice.Constraints) { r.TemplatesUnsynced = true })
		require.Equal(t, "h2", v.dial())
		v.setCandidates(nil)
		v.advance(time.Second)
		use(v)
		v.MergeTemplate(&choice.Template{Service: "web", Client: client.Addr(), Frontend: vip.Addr(), Host: 3, Idle: time.Minute}, v.now)
		require.Equal(t, "h2", v.dial(), name)
	}
}

func TestExcludedHostServesNobody(t *testing.T) {
	bar := func(r *choice.Constraints) { r.Persistence, r.LocalExcluded = 0, true }
	eachPersistentClient(t, dpr.Config{MaxFlows: 64}, func(t *testing.T, v *persistentClient) {
		v.choose("self")
		v.setCandidates(nil, bar)
		require.Equal(t, "h2", v.dial(), "whatever the policy says")
		for _, s := range []string{"web", "dns"} {
			require.NoError(t, v.SetSnapshot(s, v.policy, &lb.Snapshot{Hosts: []lb.Host{{ID: "h1", Flags: lb.Local | lb.Unhealthy}}}, nil, v.now))
		}
		require.Equal(t, map[dpr.Proto]string{dpr.TCP: wasReset, dpr.UDP: dropped}[v.proto()], v.dial())
		v.setCandidates(map[string]string{"h2": "awaited"}, bar)
		require.Equal(t, dropped, v.dial())
		v.setCandidates(map[string]string{"h2": "awaited"}, bar, func(r *choice.Constraints) { r.Starting = true })
		require.Equal(t, dropped, v.dial(), "a router that has started too late refuses nobody for that")
	})
}

func TestPersistenceAllocatesNothing(t *testing.T) {
	if raceDetector {
		t.Skip("sync.Pool allocates at random under the race detector")
	}
	b := newFixture(t, dpr.Config{MaxFlows: 32})
	b.setCandidates(nil)
	data, pkts, n := tcp(syn, 1, 0), dpr.NewPackets(2, 2048), byte(0)
	require.Zero(t, testing.AllocsPerRun(100, func() { // a new client with two flows, until the table is full
		n++
		for i := range pkts {
			data[15], data[21] = n, byte(i)
			repairChecksums(data)
			pkts[i].Off, pkts[i].From, pkts[i].Len = dpr.Headroom, 0, copy(pkts[i].Buf[dpr.Headroom:], data)
		}
		b.Process(pkts, b.now)
	}))
	require.Len(t, slices.Collect(b.Templates(b.now)), 64)
}

func TestPersistentServiceHasNoLocalQuota(t *testing.T) {
	c := newOffloadFixture(t)
	require.NoError(t, c.SetSocketCounts("web", flowcount.SocketCounts{Live: new(atomic.Int32)}))
	v := &persistentClient{c.fixture, client, vip}
	for _, isPersistent := range []bool{false, true} {
		if isPersistent {
			c.setCandidates(nil)
		}
		require.NoError(t, c.SetSnapshot("web", quotaPolicy(func() int { return 9 }), &lb.Snapshot{}, nil, c.now))
		v.dial()
		require.Equal(t, isPersistent, c.kernel.Counters("", "web").QuotaLimit.Load() == 0)
	}
}

// Exactly one host is healthy at any time, so no client may be refused.
func TestFailoverRefusesNobody(t *testing.T) {
	eachPersistentClient(t, dpr.Config{}, func(t *testing.T, v *persistentClient) {
		service := map[dpr.Proto]string{dpr.TCP: "web", dpr.UDP: "dns"}[v.proto()]
		// The policy always stays. It calls one function during the update, and the other during each decision.
		failOver := func(to string, whileUpdating, whileDeciding func()) {
			hosts := []lb.Host{{ID: "self", Weight: 1, Flags: lb.Local}, {ID: "h2", Weight: 1}}
			hosts[slices.IndexFunc(hosts, func(h lb.Host) bool { return h.ID != to })].Flags |= lb.Unhealthy
			picker := faultyPolicy{pick: func() lb.Choice { whileDeciding(); return lb.Choice{} }}
			policy := faultyPolicy{build: func() lb.Picker { whileUpdating(); return picker }}
			require.NoError(t, v.SetSnapshot(service, policy, &lb.Snapshot{Hosts: hosts}, &choice.Constraints{LocalExcluded: to != "self"}, v.now))
		}
		var served []string
		nothing, dial := func() {}, func() { served = append(served, v.dial()) }
		for _, hosts := range [][2]string{{"self", "h2"}, {"h2", "self"}} {
			from, to := hosts[0], hosts[1]
			failOver(from, nothing, nothing)
			failOver(to, dial, nothing)
			dial()
			failOver(from, nothing, func() { failOver(to, nothing, nothing) })
			dial()
		}
		require.Equal(t, []string{"self", "h2", "self", "h2", "self", "h2"}, served)
	})
}
