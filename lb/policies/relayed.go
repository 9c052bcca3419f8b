package policies

import (
	"math"
	"slices"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// Some peer nearly always has a connection fewer, so a policy that compares counts redirects about half of all clients,
// even if DNS is even. With relayed replies, each of these downloads would load two links. So a relayed peer is a
// candidate only while this host's connections of some kind exceed its share by more than chance explains, or while a
// peer's idle ones fall short in the same way.
//
// Example: three equal hosts have 300 idle connections. Had each client dialled at random, a host would have 100, give
// or take 8. So h1 keeps its clients until it has 117. A queue needs a smaller difference: two waiting requests are
// enough beside two idle peers.

// Chance explains so many standard deviations.
const (
	// Downloads pile up at a link that is full for a moment, so they scatter more than other connections. With three
	// deviations, a cluster of full links loses 6 % of its bandwidth.
	activeDeviations = 4
	idleDeviations   = 2
	queueDeviations  = 0.85 // few, since clients notice a queue
)

// A storm of lasting connections must end up spread. So a margin is at most a part of the share, or fewConns if that is more.
const (
	maxExcess = 1.0 / 6
	fewConns  = 12
)

// withRelayMargin wraps the Build of a policy that compares counts. Each of its pickers must be an lb.QuotaPicker.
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
	// Among many hosts, one that has lost its lasting connections hardly lowers the others' shares. Only idle connections
	// show that, since a host often has no download by chance. The margin is the wide one, since any peer may trip it.
	idle := p.sum(idleConns)
	for _, i := range p.peers {
		n, isKnown := idleConns(&p.hosts[i])
		if share, deviation := idle.shareOf(&p.hosts[i]); isKnown && float64(n) < share-activeDeviations*deviation {
			return 0
		}
	}
	return min(
		p.roomBy(openConns, activeDeviations),
		p.roomBy((*lb.Host).Active, activeDeviations),
		p.roomBy(idleConns, idleDeviations),
		p.roomBy((*lb.Host).Waiting, queueDeviations),
	)
}

// A count returns one kind of a host's connections.
type count func(*lb.Host) (conns int64, isKnown bool)

func openConns(h *lb.Host) (int64, bool) { return h.Open(), true }

func idleConns(h *lb.Host) (int64, bool) {
	active, isKnown := h.Active()
	return h.Open() - active, isKnown
}

// roomBy returns how many more connections put this host more than a margin above its share.
func (p *relayMargin) roomBy(kind count, deviations float64) int {
	self := &p.hosts[p.local]
	all := p.sum(kind)
	if all.weight == float64(self.Weight) {
		return math.MaxInt32 // no peer's count is known
	}
	own, _ := kind(self)
	share, deviation := all.shareOf(self)
	margin := min(deviations*deviation, max(maxExcess*share, fewConns))
	limit := share + max(margin, 1) // One connection is never a clear difference.
	return int(min(int64(limit)+1-own, math.MaxInt32))
}

// A total sums up the hosts whose counts are known.
type total struct{ conns, weight float64 }

func (p *relayMargin) sum(kind count) total {
	own, _ := kind(&p.hosts[p.local])
	t := total{conns: float64(own), weight: float64(p.hosts[p.local].Weight)}
	for _, i := range p.peers {
		if n, isKnown := kind(&p.hosts[i]); isKnown {
			t.conns += float64(n)
			t.weight += float64(p.hosts[i].Weight)
		}
	}
	return t
}

// shareOf returns the mean and the standard deviation of a host's connections, had each chosen its host at random.
func (t total) shareOf(h *lb.Host) (share, deviation float64) {
	part := float64(h.Weight) / t.weight
	return part * t.conns, math.Sqrt(t.conns * part * (1 - part))
}
