package node

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"sync"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/loadinfo"
)

// A host whose reports stop gets no new connections, but it need not be dead. Its router may have
// stopped or hung, or the network between the hosts may be down, while its clients still reach it. So
// this host sends it a question: it connects to the control channel's port, where the kernel answers
// whatever state the router is in.
//
// Each report period, inquire starts the questions and judge declares hosts dead.

const (
	// lostQuestions is how many unanswered questions in a row make a host missing, which allows a
	// takeover. Random loss is unlikely to hit three in a row.
	lostQuestions = 3
	// deadPeriods is how many report periods without a sign of life make a host dead, which ends its
	// connections. That is 27 s by default, so that clients have their resets within 30 s.
	deadPeriods = 54
	// pausePeriods is the longest normal gap between two checks of the peers, in report periods. After a
	// longer one this process must have been suspended, so the peers' silence proves nothing.
	pausePeriods = 4
)

// inquire starts questioning each peer whose report is late.
func (n *Node) inquire(ctx context.Context, asking *sync.WaitGroup, members []loadinfo.Member, now time.Time) {
	n.signs.look(now, n.cfg.Period)
	n.signs.expire(members, now)
	for _, m := range members {
		if n.late(&m) && n.signs.begin(m.ID) {
			asking.Go(func() {
				defer n.signs.end(m.ID)
				n.inquireOf(ctx, m)
			})
		}
	}
}

func (n *Node) late(m *loadinfo.Member) bool {
	return !m.Local && m.Node.IsValid() && m.Age > cadence.LateAfter(max(m.Period, n.cfg.Period))
}

// inquireOf asks a peer twice per period until its reports resume. Its kernel accepts or refuses the
// connection, whatever state its router is in.
func (n *Node) inquireOf(ctx context.Context, m loadinfo.Member) {
	tick := time.NewTicker(n.cfg.Period / 2)
	defer tick.Stop()
	for id := m.ID; n.late(&m); {
		one, cancel := context.WithTimeout(ctx, n.cfg.Period/2)
		err := n.reach(one, m.Node)
		cancel()
		switch {
		case ctx.Err() != nil:
			return
		case err == nil:
			n.signs.heard(id, time.Now())
		case errors.Is(err, syscall.ECONNREFUSED):
			n.signs.refused(id, time.Now())
		case n.signs.silent(id):
			n.channel.Renew()
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		if m = n.board.Member(id, time.Now()); m.ID == "" {
			return // forgotten
		}
	}
	n.signs.heard(m.ID, time.Now())
}

// reach connects to a host's control channel. It needs a new connection: on an existing one, it takes
// minutes to tell a hung router from a dead host.
func (n *Node) reach(ctx context.Context, node netip.AddrPort) error {
	conn, err := n.host.Dial(ctx, node)
	if err == nil {
		conn.Close()
	}
	return err
}

// judge decides which missing hosts are dead. If at least half of the hosts are missing, it blames the
// network: each side carries on, and neither acts for the other. In a cluster of two, the host whose
// gateway still answers may act.
func (n *Node) judge(ctx context.Context, members []loadinfo.Member) {
	missing, heard := 0, 0
	for i := range members {
		switch m := &members[i]; {
		case !m.Node.IsValid() || n.signs.dead(m.ID):
		case n.late(m) && !n.signs.justAnswered(m.ID, n.cfg.Period):
			missing++
		default:
			heard++
		}
	}
	off := missing >= heard && (missing+heard > 2 || n.host.Network.Alone(ctx))
	now := time.Now()
	if n.signs.setOff(off, now, pausePeriods*n.cfg.Period); off {
		return
	}
	for i := range members {
		n.signs.markIfDead(&members[i], deadPeriods*n.cfg.Period, now)
	}
}

// A sign records a host's signs of life, other than its reports.
type sign struct {
	last      time.Time // when it last answered a question
	back      time.Time // when it answered again after it had been missing
	answered  bool      // it has answered at least once; otherwise its silence proves nothing
	lost      int       // questions in a row that it did not answer
	asked     bool      // it is being asked
	unpinned  bool      // the connections that it serves for others end with its router
	ended     time.Time // when an unpinned host was first found without a router
	dead      bool      // it was silent, or unpinned and without a router, for too long
	left      bool      // it has said that it leaves for good
	takenOver time.Time // when a takeover of its addresses was last seen
	used      time.Time // when this record was last needed
}

type signs struct {
	changed chan struct{} // signalled when a host goes missing, or answers again

	mu       sync.Mutex
	of       map[string]*sign
	looked   time.Time // when the peers were last checked
	since    time.Time // when this host started or resumed listening
	off      bool      // the network is down
	offSince time.Time // since when
}

func newSigns() *signs {
	return &signs{changed: make(chan struct{}, 1), of: make(map[string]*sign), since: time.Now()}
}

// heard notes that a host has answered.
func (s *signs) heard(id string, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.answer(id, now)
	x.dead, x.ended = false, time.Time{}
}

// refused notes that a host's kernel has answered, and that no router runs there.
func (s *signs) refused(id string, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch x := s.answer(id, now); {
	case !x.unpinned:
		x.dead = false
	case x.ended.IsZero():
		x.ended = now
	}
}

func (s *signs) answer(id string, now time.Time) *sign {
	x := s.sign(id)
	if x.lost >= lostQuestions {
		x.back = now
		signal(s.changed)
	}
	x.last, x.answered, x.lost = now, true, 0
	return x
}

// started notes that a host's new router has answered, and whether the connections that the host
// serves for others end with that router.
func (s *signs) started(id string, unpinned bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.sign(id)
	x.answered, x.unpinned, x.left = true, unpinned, false
}

// leave notes that a host has left the cluster for good.
func (s *signs) leave(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if x := s.of[id]; x != nil {
		x.left = true
	}
}

func (s *signs) left(id string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sign(id).left
}

// silence returns the time since a host last reported or answered.
func (s *signs) silence(m *loadinfo.Member) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return min(m.Age, time.Since(s.sign(m.ID).last))
}

// expected reports whether a silent host may come back with connections that it serves.
func (s *signs) expected(id string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.sign(id)
	return x.answered && !x.dead && !x.left
}

// reportedMissing records what a peer says about a host that went missing before this node started.
func (s *signs) reportedMissing(id string, dead bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.sign(id)
	x.answered, x.lost, x.dead = true, lostQuestions, dead
	x.last = time.Now() // its kernel may have answered long after its last report
}

// silent notes an unanswered question, and reports whether the host has just become missing.
func (s *signs) silent(id string) (missing bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.sign(id)
	if x.lost++; x.lost == lostQuestions {
		signal(s.changed)
	}
	return x.lost == lostQuestions
}

func (s *signs) sign(id string) *sign {
	if s.of[id] == nil {
		s.of[id] = new(sign)
	}
	s.of[id].used = time.Now()
	return s.of[id]
}

// expire drops the signs of hosts that the board has forgotten. It does not do so at once, because a new
// host has a sign before it is a member.
func (s *signs) expire(members []loadinfo.Member, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range members {
		s.sign(members[i].ID) // marks it as used
	}
	maps.DeleteFunc(s.of, func(_ string, x *sign) bool { return now.Sub(x.used) > keepUnused })
}

// look notes that the peers are being checked. If this process was suspended since the last check, it
// must listen again before it judges them.
func (s *signs) look(now time.Time, period time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if now.Sub(s.looked) > pausePeriods*period {
		s.listenAnew(now)
	}
	s.looked = now
}

// listenAnew disregards all silence before now.
func (s *signs) listenAnew(now time.Time) {
	s.since = now
	for _, x := range s.of {
		x.lost = 0
	}
}

// begin reports whether the caller may ask a host. Only one goroutine may at a time; it must call end.
func (s *signs) begin(id string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.sign(id)
	begin := !x.asked
	x.asked = true
	return begin
}

func (s *signs) end(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sign(id).asked = false
}

// missing reports whether a host that used to answer has stopped.
func (s *signs) missing(id string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.sign(id)
	return x.answered && x.lost >= lostQuestions
}

// markIfDead marks a host as dead if it has shown no sign of life for the given time, while this one was
// listening. An unpinned host is also dead after that long without a router, since its connections ended
// with the router.
func (s *signs) markIfDead(m *loadinfo.Member, after time.Duration, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.sign(m.ID)
	if now.Sub(s.since) < after || m.Age < after {
		return
	}
	silent := x.answered && x.lost >= lostQuestions && now.Sub(x.last) >= after
	ended := !x.ended.IsZero() && now.Sub(x.ended) >= after
	x.dead = x.dead || silent || ended
}

// represented records whether a host is taken over now, and reports whether it was recently. The grace
// period lets a third host step in if the router that took over restarts.
func (s *signs) represented(id string, now bool, late time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.sign(id)
	if now {
		x.takenOver = time.Now()
	}
	return time.Since(x.takenOver) < late
}

// worked keeps the time since look from counting as a suspension: this process was busy.
func (s *signs) worked(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.looked = now
}

func (s *signs) dead(id string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sign(id).dead
}

// setOff notes whether the network is down. Silence during that time proves nothing. But where nearly half
// of the hosts are missing, one late report looks the same for a moment, and must not put off their death.
func (s *signs) setOff(off bool, now time.Time, moment time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.off {
		s.offSince = now
	}
	if s.off = off; !off {
		return
	}
	since := s.since
	if s.listenAnew(now); now.Sub(s.offSince) < moment {
		s.since = since
	}
}

// cutOff reports whether the network seems to be down.
func (s *signs) cutOff() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.off
}

// backWithoutRouter reports whether a host that was missing has been answering for the given time without sending
// reports. Then its kernel is up, but no router is starting. The delay gives a host that has just booted
// time to start one.
func (s *signs) backWithoutRouter(id string, long time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.sign(id)
	recent := time.Since(x.last) < long // lost is meaningless while the network is down
	return recent && x.lost == 0 && x.last.Sub(x.back) > long && !x.back.IsZero()
}

// alive reports whether a host answered its latest question. Its router may be down for days while its
// kernel keeps serving connections.
func (s *signs) alive(id string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	x := s.of[id]
	return x != nil && x.answered && x.lost == 0 && !x.dead
}

// justAnswered reports whether a late host has answered a question within a period or so.
func (s *signs) justAnswered(id string, period time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Since(s.sign(id).last) < cadence.LateAfter(period)
}
