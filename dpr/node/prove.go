package node

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"net/netip"
	"sync"
	"time"

	"github.com/carom-dpr/carom/loadinfo"
)

// A report only proves that somebody once had the cluster's key. It may be a replay, and its host may
// since have left, moved or restarted. So a report of a new host, address or restart counts only after
// the host at that address has confirmed it over the control channel.

const (
	// maxClaims bounds how many hosts are asked at once; others wait for their next report.
	maxClaims = 1024
	// proveEvery is the retry interval for a host that does not answer. It may not have heard of this
	// one yet.
	proveEvery = 100 * time.Millisecond
	// warnEvery is the minimum time between two warnings about unconfirmed reports.
	warnEvery = time.Minute
)

// A claim is the part of a report that needs confirming: the host's ID, address and start time.
type claim struct {
	id   string
	node netip.AddrPort
	boot uint64
}

func claimOf(r *loadinfo.Report) claim { return claim{r.ID, r.Node, r.Boot} }

// A saying is a report and its arrival time.
type saying struct {
	loadinfo.Report
	at time.Time
}

// claims holds the claims that await confirmation.
type claims struct {
	added chan saying

	mu         sync.Mutex
	open       map[claim]bool
	unanswered map[string]streak // by host ID
	told       time.Time         // the time of the last warning
}

func newClaims() *claims {
	return &claims{added: make(chan saying, maxClaims), open: make(map[claim]bool), unanswered: make(map[string]streak)}
}

// add queues a claim, unless it is already pending or has no address to ask. It returns false if too
// many are pending.
func (c *claims) add(r loadinfo.Report, now time.Time) (room bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	key := claimOf(&r)
	switch {
	case !r.Node.IsValid() || c.open[key]:
		return true
	case len(c.open) == maxClaims:
		return false
	}
	c.open[key] = true
	c.added <- saying{r, now} // never blocks: the channel has room for all open claims
	return true
}

func (c *claims) end(r *loadinfo.Report) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.open, claimOf(r))
}

// from reports whether a pending claim names this address.
func (c *claims) from(node netip.AddrPort) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for key := range c.open {
		if key.node == node {
			return true
		}
	}
	return false
}

// none reports whether no claims are pending.
func (c *claims) none() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.open) == 0
}

// A streak counts the claims in a row that a host has not answered. It expires if no more come.
type streak struct {
	claims  int
	expires time.Time
}

// noteAnswer records whether a host has answered about a claim, and remembers a failure for that long.
func (c *claims) noteAnswer(id string, answered bool, remember time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now, before := time.Now(), c.unanswered[id]
	maps.DeleteFunc(c.unanswered, func(of string, s streak) bool { return of == id || now.After(s.expires) })
	if now.After(before.expires) {
		before.claims = 0
	}
	if !answered && len(c.unanswered) < maxClaims {
		c.unanswered[id] = streak{before.claims + 1, now.Add(remember)}
	}
}

// muteHosts returns the IDs of the hosts that keep reporting, but cannot join because they do not answer.
func (c *claims) muteHosts() (list []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id, s := range c.unanswered {
		if s.claims >= lostQuestions && time.Now().Before(s.expires) {
			list = append(list, id)
		}
	}
	return list
}

// tell reports whether another warning may be logged now.
func (c *claims) tell(now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	tell := now.Sub(c.told) > warnEvery
	if tell {
		c.told = now
	}
	return tell
}

// A prover asks hosts about their claims, and puts the true ones on the board.
type prover struct {
	claims *claims
	board  *loadinfo.Board
	signs  *signs
	ask    askFunc
	period time.Duration
	log    *slog.Logger
}

// run verifies claims until ctx is done.
func (p *prover) run(ctx context.Context) error {
	var asking sync.WaitGroup
	defer asking.Wait()
	for {
		select {
		case <-ctx.Done():
			return nil
		case r := <-p.claims.added:
			asking.Go(func() {
				defer p.claims.end(&r.Report)
				p.proveOne(ctx, &r)
			})
		}
	}
}

// proveOne asks a host for its start time, and accepts the report if that matches. A false or unanswered
// claim stays pending until the timeout, which limits how often it is checked.
func (p *prover) proveOne(ctx context.Context, r *saying) {
	asking, cancel := context.WithTimeout(ctx, joinPeriods*p.period)
	defer cancel()
	host, why := loadinfo.Member{ID: r.ID, Node: r.Node}, error(nil)
	for asking.Err() == nil {
		var now life
		err := p.ask(asking, &host, askLife, nil, &now)
		switch {
		case err == nil && now.Boot == r.Boot:
			p.claims.noteAnswer(r.ID, true, 0)
			p.signs.started(r.ID, !now.Pinned)
			_ = p.board.ReceiveProven(r.Report, r.at) // any error recurs with the next report
			return
		case err == nil:
			why = errFormerLife
			<-asking.Done()
		default:
			why = cmp.Or(why, err) // keep the first error: the last may be just the timeout
			pause(asking, proveEvery)
		}
	}
	p.claims.noteAnswer(r.ID, errors.Is(why, errFormerLife), holdPeriods*p.period)
	switch other := p.board.At(r.Node); {
	case ctx.Err() != nil || !p.claims.tell(time.Now()):
	case other != "" && other != r.ID:
		p.log.Warn("two hosts report from one node address: give each its own", "hosts", []string{other, r.ID}, "node", r.Node)
	default:
		p.log.Warn("a host has not confirmed its report, so it gets no connections: is that TCP port reachable?",
			"host", r.ID, "node", r.Node, "err", why)
	}
}

var errFormerLife = errors.New("the report is from a different run of that host's router")
