package reports

import (
	"slices"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// A publication is the count of one of this host's services, and the peers that watch it.
type publication struct {
	service  ServiceID
	conns    lb.Gauge
	watchers []watcher
}

// A watcher is a peer that watches this host, or did so recently.
type watcher struct {
	id                     string
	incarnation, watchTime uint64 // of its latest watch
	expires                time.Duration
	lastSent               int64 // the count in its latest notice; noneSent after a new watch
}

const noneSent = -1

// receiveWatch records a watch, and returns the counter for the outcome.
func (n *Notices) receiveWatch(from string, m *notice) *uint64 {
	p, now := n.published[m.service], n.now()
	// Expired watchers are kept for a while, to recognize replays. A later replay only causes unwanted
	// notices.
	p.watchers = slices.DeleteFunc(p.watchers, func(w watcher) bool { return now > w.expires+20*n.lease() })
	next := watcher{id: from, incarnation: m.incarnation, watchTime: m.watchTime, expires: now + n.lease(), lastSent: noneSent}
	i := slices.IndexFunc(p.watchers, func(w watcher) bool { return w.id == from })
	if i < 0 {
		p.watchers = append(p.watchers, next)
		return &n.stats.Watches
	}
	w := &p.watchers[i]
	// A lower incarnation is accepted after the lease, since a clock may go back during a restart.
	earlierIncarnation := m.incarnation < w.incarnation && now < w.expires
	earlierWatch := m.incarnation == w.incarnation && m.watchTime <= w.watchTime
	if earlierIncarnation || earlierWatch {
		return &n.stats.Replayed
	}
	*w = next
	return &n.stats.Watches
}

// noticeBurst is how many calls of Notify may follow each other without a pause.
const noticeBurst = 64

// Notify sends a notice to each watcher whose watch is new, or whose last notice is out of date. Call it when
// Receive returns true, and when a count has changed; see NoticesConfig.ArmNotify.
//
// If wait is not 0, the rate limit is reached and nothing was sent. Call Notify again after that time.
func (n *Notices) Notify() (wait time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	now, watched := n.now(), false
	wait = n.burstFullAt - now - (noticeBurst-1)*n.notifyInterval()
	if wait > 0 {
		return wait
	}
	n.burstFullAt = max(n.burstFullAt, now) + n.notifyInterval()
	n.cfg.ArmNotify(true)
	n.seq++
	for _, p := range n.published {
		conns := int64(max(p.conns.Load(), 0))
		for i := range p.watchers {
			w := &p.watchers[i]
			if now >= w.expires {
				continue
			}
			watched = true
			if w.lastSent == noneSent || max(conns-w.lastSent, w.lastSent-conns) >= lb.NoticeStep(min(conns, w.lastSent)) {
				w.lastSent = conns
				n.stats.SentNotices++
				n.enqueue(w.id, notice{kind: kindNotice, service: p.service, incarnation: w.incarnation, watchTime: w.watchTime, seq: n.seq, conns: uint32(conns)})
			}
		}
	}
	n.flush()
	if !watched {
		n.cfg.ArmNotify(false)
	}
	return 0
}
