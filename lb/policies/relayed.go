package policies

import (
	"math"
	"slices"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// Some peer nearly always has a connection fewer, so a policy that compares counts redirects about half of all clients,
// even if DNS is even. With relayed replies, each of these downloads would load two links. So a relayed peer is a
// candidate only while this host is clearly above its share of the open, the active or the waiting connections.
//
// Example: three equal hosts have 300 idle connections. Had each client dialled at random, a host would have 100, give
// or take 8. So h1 keeps its clients until it has 117.

const (
	// connsDeviations is by how many standard deviations a host's open or active connections may exceed its share.
	connsDeviations = 2
	// Lasting connections must end up spread, however many hosts there are. So their margin is at most this part of the
	// share, unless that is less than fewConns: with fewer, even DNS would cost a cluster of full links over 5 %.
	maxExcess = 1.0 / 6
	fewConns  = 5
	// queueDeviations is connsDeviations for the waiting requests. It is lower, since clients notice a queue.
	queueDeviations = 1.1
)

// withRelayMargin wraps the Build of a policy that compares counts. Its pickers must be lb.QuotaPickers.
func withRelayMargin(build func(*lb.Snapshot) lb.Picker) func(*lb.Snapshot) lb.Picker {
	return func(s *lb.Snapshot) lb.Picker {
		c := candidatesOf(s)
		if c.local == noHost || !slices.ContainsFunc(c.peers, func(i int32) bool { return s.Hosts[i].Relayed }) {
			return build(s)
		}
		direct := editHosts(s, func(h *lb.Host) {
			if h.Relayed && !h.IsLocal() {
				h.Flags |= lb.Unhealthy
			}
		})
		return &relayMargin{candidates: c, direct: build(direct).(lb.QuotaPicker), all: build(s).(lb.QuotaPicker)}
	}
}

type relayMargin struct {
	candidates
	direct, all lb.QuotaPicker // choose without and with the relayed peers
}

func (p *relayMargin) Pick(f lb.Flow, now time.Duration) lb.Choice {
	// The direct picker is asked first, since it reads the load notices that have come.
	if c := p.direct.Pick(f, now); p.room() > 0 {
		return c
	}
	return p.all.Pick(f, now)
}

// LocalQuota implements [lb.QuotaPicker].
func (p *relayMargin) LocalQuota() int {
	return min(p.direct.LocalQuota(), max(p.room(), p.all.LocalQuota()))
}

// room returns how many more clients this host keeps from its relayed peers at least, even if all of them wait.
func (p *relayMargin) room() int {
	open := func(h *lb.Host) (int64, bool) { return h.Open(), true }
	connsMargin := func(share, deviation float64) float64 {
		return min(connsDeviations*deviation, max(maxExcess*share, fewConns))
	}
	queueMargin := func(_, deviation float64) float64 { return queueDeviations * deviation }
	return min(p.roomBy(open, connsMargin), p.roomBy((*lb.Host).Active, connsMargin), p.roomBy((*lb.Host).Waiting, queueMargin))
}

// roomBy returns how many more connections put this host's count more than a margin above its share. It compares the
// hosts whose counts are known. The deviation is that of a binomial distribution.
func (p *relayMargin) roomBy(count func(*lb.Host) (int64, bool), margin func(share, deviation float64) float64) int {
	self := &p.hosts[p.local]
	own, _ := count(self)
	total, weight := own, int64(self.Weight)
	for _, i := range p.peers {
		if n, isKnown := count(&p.hosts[i]); isKnown {
			total += n
			weight += int64(p.hosts[i].Weight)
		}
	}
	part := float64(self.Weight) / float64(weight)
	share := part * float64(total)
	limit := share + max(margin(share, math.Sqrt(share*(1-part))), 1) // One connection is never a clear difference.
	return int(min(int64(limit)+1-own, math.MaxInt32))
}
