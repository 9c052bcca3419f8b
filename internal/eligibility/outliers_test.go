package eligibility

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/flow/evidence"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

const ms = time.Millisecond

// A server says how an honest client's connection ends.
type server func(*rand.Rand) evidence.Sample

func repliesAfter(mean time.Duration) server {
	return func(r *rand.Rand) evidence.Sample {
		return evidence.Sample{Duration: time.Duration(r.ExpFloat64() * float64(mean)), Bytes: 500, ByServer: true}
	}
}

func always(s evidence.Sample) server { return func(*rand.Rand) evidence.Sample { return s } }

func either(percent int, a, b server) server {
	return func(r *rand.Rand) evidence.Sample {
		if r.IntN(100) < percent {
			return a(r)
		}
		return b(r)
	}
}

var (
	healthy      = repliesAfter(100 * ms)
	closesAtOnce = always(evidence.Sample{Duration: ms / 5, ByServer: true})
	sendsError   = always(evidence.Sample{Duration: ms / 2, Bytes: 60, ByServer: true})
	hangs        = always(evidence.Sample{Duration: 3 * time.Second})
	onlyReads    = always(evidence.Sample{Duration: time.Second})
)

// A world is a cluster in which honest clients go to random eligible hosts. The first host's server may be odd.
type world struct {
	servers []server
	rate    int    // honest connections a second
	attack  server // if set, a client dials the first host fifty times a second, and ends connections so wherever it is served
	aimed   bool   // it does so only at the first host, and ends the others quietly
}

// An outcome counts the rounds, twice a second, in which the first host had each reason, and the honest connections that it got.
type outcome struct {
	rounds     map[Reason]int
	first, all int
	othersOut  int
}

func (w world) simulate(length time.Duration) outcome {
	const round = 500 * ms
	type pending struct {
		evidence.Sample
		at time.Time
	}
	r, n := rand.New(rand.NewPCG(1, 2)), len(w.servers)
	hosts, detectors, due := hostsWithChecks("pppppppp"[:n]), make([]OutlierDetector, n), make([][]pending, n)
	o, start := outcome{rounds: map[Reason]int{}}, time.Unix(1e9, 0)
	for now := start; now.Sub(start) < length; now = now.Add(round) {
		var eligible []int
		for i := range hosts {
			var samples []evidence.Sample
			slices.SortStableFunc(due[i], func(a, b pending) int { return a.at.Compare(b.at) })
			for ; len(due[i]) > 0 && !due[i][0].at.After(now); due[i] = due[i][1:] {
				samples = append(samples, due[i][0].Sample)
			}
			detectors[i].Add(samples, now)
			detectors[i].Update(hosts[i].ID, hosts, now)
			hosts[i].Stats, hosts[i].Ejection = detectors[i].Stats(), detectors[i].Ejection()
		}
		for i, v := range Evaluate(hosts, false) {
			switch {
			case v.Eligible():
				eligible = append(eligible, i)
			case i == 0:
				o.rounds[v.Reason]++
			default:
				o.othersOut++
			}
		}
		connect := func(i int, end evidence.Sample) {
			began := now.Add(time.Duration(r.Int64N(int64(round))))
			end.Ended, end.Redirected = true, r.IntN(2) == 0
			due[i] = append(due[i], pending{at: began}, pending{end, began.Add(end.Duration)})
		}
		for range w.rate / 2 {
			i := eligible[r.IntN(len(eligible))]
			connect(i, w.servers[i](r))
			o.all++
			if i == 0 {
				o.first++
			}
		}
		for k := 0; k < 25 && w.attack != nil; k++ {
			if eligible[0] == 0 {
				connect(0, w.attack(r))
			} else if !w.aimed {
				connect(eligible[r.IntN(len(eligible))], w.attack(r))
			}
		}
	}
	return o
}

func oneOf(n int, first, others server) []server {
	return append([]server{first}, slices.Repeat([]server{others}, n-1)...)
}

func TestFailingServerIsEjected(t *testing.T) {
	for name, tt := range map[string]struct {
		server server
		want   Reason
	}{"closes at once": {closesAtOnce, NoReplies}, "hangs": {hangs, NoReplies}, "sends an error": {sendsError, TooQuick}} {
		for _, hosts := range skip.Size([]int{2}, []int{2, 3, 8}) {
			for _, rate := range []int{4 * hosts, 50 * hosts} {
				o := world{servers: oneOf(hosts, tt.server, healthy), rate: rate}.simulate(5 * time.Minute)
				require.Greater(t, o.rounds[tt.want], 400, "%s, %d hosts, %d a second: %+v", name, hosts, rate, o)
				require.Less(t, o.first, o.all/hosts/4, "%s, %d hosts, %d a second", name, hosts, rate)
				require.Zero(t, o.othersOut, name)
			}
		}
	}
}

func TestHealthyServersStay(t *testing.T) {
	both := either(40, sendsError, repliesAfter(5*time.Second))
	for name, servers := range map[string][]server{
		"alike":                  oneOf(3, healthy, healthy),
		"a hundred times faster": oneOf(2, repliesAfter(2*ms), repliesAfter(200*ms)),
		"much slower":            oneOf(3, repliesAfter(2*time.Second), repliesAfter(2*ms)),
		"short and long":         oneOf(2, both, both),
		"scanned":                oneOf(2, either(50, closesAtOnce, healthy), either(50, closesAtOnce, healthy)),
		"nobody replies":         oneOf(3, onlyReads, onlyReads),
		"all fail":               oneOf(3, closesAtOnce, closesAtOnce),
	} {
		o := world{servers: servers, rate: 40}.simulate(skip.Size(4, time.Duration(20)) * time.Minute)
		require.Zero(t, o.rounds[NoReplies]+o.rounds[TooQuick], name)
		require.LessOrEqual(t, o.rounds[Suspect]+o.othersOut, 8, name)
	}
}

func TestMaliciousClientEjectsNobody(t *testing.T) {
	for name, attack := range map[string]server{"closed": closesAtOnce, "bad request": sendsError, "waits": hangs} {
		for _, aimed := range []bool{false, true} {
			o := world{servers: oneOf(2, healthy, healthy), rate: 20, attack: attack, aimed: aimed}.simulate(5 * time.Minute)
			require.Greater(t, o.first, o.all/3, "%s, aimed: %v: %+v", name, aimed, o)
		}
	}
	o := world{servers: oneOf(2, healthy, healthy), rate: 2, attack: sendsError}.simulate(5 * time.Minute)
	require.Positive(t, o.rounds[Suspect], "the attack is strong enough")
	require.Less(t, o.rounds[Suspect], 60)
	require.Zero(t, o.rounds[TooQuick], "the others have seen the same clients")
}

func TestRepairedServerComesBack(t *testing.T) {
	failures := 0
	o := world{rate: 40, servers: oneOf(2, func(r *rand.Rand) evidence.Sample {
		failures++
		if failures < 60 {
			return closesAtOnce(r)
		}
		return healthy(r)
	}, healthy)}.simulate(10 * time.Minute)
	require.Positive(t, o.rounds[NoReplies])
	require.Greater(t, o.first, o.all/3)
}

func TestAtMostHalfAreEjected(t *testing.T) {
	for checks, excluded := range map[string]string{"p": ".", "pp": "x.", "ppp": "x..", "pppp": "xx..", "pf": ".x", "lll": "..."} {
		hosts := hostsWithChecks(checks)
		for i := range hosts {
			hosts[i].Ejection = EjectedNoReplies
		}
		require.Equal(t, excluded, marks(Evaluate(hosts, false), isExcluded), checks)
	}
}

// A server that attracts all connections leaves nothing to compare it with.
func TestMinConns(t *testing.T) {
	hosts := hostsWithChecks("ppp")
	hosts[0].Conns, hosts[2].Conns, hosts[1].Stats = 30, 20, Stats{Duration: ms}
	require.EqualValues(t, 20, Evaluate(hosts, false)[1].MinConns)
	hosts[0].Stats = Stats{Duration: ms}
	require.Zero(t, Evaluate(hosts, false)[1].MinConns)
}

func TestUDPServerThatDoesNotReply(t *testing.T) {
	request, reply := evidence.Sample{Redirected: true}, evidence.Sample{Ended: true}
	junk := slices.Repeat([]evidence.Sample{request}, 25)
	for name, tt := range map[string]struct {
		replyEvery    int // in rounds of half a second; 0 for never
		othersReply   bool
		reason        Reason
		flowsMustMove bool
	}{
		"its firewall drops all":         {0, true, NoReplies, true},
		"a rare reply amid junk":         {19, true, None, false},
		"no server of this kind replies": {0, false, None, false},
	} {
		hosts, detectors, start := hostsWithChecks("pp"), make([]OutlierDetector, 2), time.Unix(1e9, 0)
		var reason Reason
		var moved bool
		for round := range 60 {
			now, samples := start.Add(time.Duration(round)*500*ms), [2][]evidence.Sample{junk, junk}
			if tt.replyEvery != 0 && round%tt.replyEvery == 0 {
				samples[0] = append(junk, reply)
			}
			if tt.othersReply {
				samples[1] = []evidence.Sample{request, reply}
			}
			for i := range hosts {
				detectors[i].AddDatagrams(samples[i], now)
				detectors[i].Update(hosts[i].ID, hosts, now)
				hosts[i].Stats, hosts[i].Ejection = detectors[i].Stats(), detectors[i].Ejection()
			}
			v := Evaluate(hosts, true)
			require.True(t, v[1].Eligible(), name)
			require.Equal(t, v[0].Reason == NoReplies, v[0].Failing, "%s: a trial moves no flow", name)
			reason, moved = cmp.Or(v[0].Reason, reason), moved || v[0].Failing
		}
		require.Equal(t, []any{tt.reason, tt.flowsMustMove}, []any{reason, moved}, name)
	}
}
