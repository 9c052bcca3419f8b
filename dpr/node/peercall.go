package node

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/eligibility/probe"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/internal/util/cadence"
)

const (
	// confirmRetryInterval is the pause before a host is asked again to confirm its report. It may not have heard of
	// this one yet.
	confirmRetryInterval = 100 * time.Millisecond
	// holdingsTimeout is how long a peer may take to list its objects.
	holdingsTimeout = 5 * time.Second
)

// A runInfo describes one run of a router to its peers.
type runInfo struct {
	Incarnation uint64 `json:"incarnation"`
	// Pinned says that the connections that the host serves for others outlive the router.
	Pinned bool `json:"pinned"`
}

// A peerCaller makes the calls that go with a peer's load reports. Anybody may replay a report, so a new host must
// confirm its first. And the list of the objects that a host holds is too long for a report, so it is fetched.
// Several goroutines may call its methods at once.
type peerCaller struct {
	table   *reports.Table
	call    rpc.CallFunc
	timeout time.Duration // how long a host may take to confirm a report
	log     *slog.Logger
	warned  atomic.Pointer[time.Time]
}

// fetchHoldings gives the table the list of objects that a host's report refers to.
func (c *peerCaller) fetchHoldings(ctx context.Context, host rpc.Target) (ok bool) {
	ctx, cancel := context.WithTimeout(ctx, holdingsTimeout)
	defer cancel()
	var holdings reports.Holdings
	if c.call(ctx, host, pathHoldings, struct{}{}, &holdings) != nil {
		return false
	}
	c.table.SetHoldings(host.ID, holdings)
	return true
}

// confirm asks a host whether a report is from its present router. If the host neither confirms nor denies that, it has
// not responded. One lost report can cause that, so confirm warns of it only if keepsFailing says that earlier calls
// got no response either.
func (c *peerCaller) confirm(ctx context.Context, host rpc.Target, incarnation uint64, keepsFailing bool) (confirmed, denied, pinned bool) {
	pinned, err := c.verify(ctx, host, incarnation)
	denied = errors.Is(err, errOtherIncarnation)
	hasFailed := err != nil && ctx.Err() == nil
	isLasting := denied || keepsFailing
	if hasFailed && isLasting {
		c.logUnverified(host, err)
	}
	return err == nil, denied, pinned
}

var errOtherIncarnation = errors.New("the report is from a different run of that host's router")

// verify checks with a host that its router has the incarnation. If it has not, or does not respond, the call
// lasts until its timeout, which limits how often a false report is checked.
func (c *peerCaller) verify(ctx context.Context, host rpc.Target, incarnation uint64) (pinned bool, why error) {
	patient, endPatience := context.WithTimeout(ctx, c.timeout+rpc.TravelTime(probe.MaxRoundTrip))
	defer endPatience()
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	for ctx.Err() == nil {
		var response runInfo
		err := c.call(ctx, host, pathRun, nil, &response)
		if errors.Is(err, rpc.ErrUnderWay) { // Nobody knows yet how far a new host is.
			err = c.call(patient, host, pathRun, nil, &response)
		}
		switch {
		case err == nil && response.Incarnation == incarnation:
			return response.Pinned, nil
		case err == nil:
			why = errOtherIncarnation
			<-ctx.Done()
		default:
			why = cmp.Or(why, err) // keep the first error: the last may be just the timeout
			cadence.Sleep(ctx, confirmRetryInterval)
		}
	}
	return false, cmp.Or(why, ctx.Err())
}

// logUnverified warns of a report that was not confirmed, at most once a minute.
func (c *peerCaller) logUnverified(host rpc.Target, why error) {
	now := time.Now()
	last := c.warned.Load()
	isRecent := last != nil && now.Sub(*last) < time.Minute
	if isRecent || !c.warned.CompareAndSwap(last, &now) {
		return
	}
	if other := c.table.HostAt(host.Addr); other != "" && other != host.ID {
		c.log.Warn("two hosts report from one node address: give each its own", "hosts", []string{other, host.ID}, "node", host.Addr)
		return
	}
	c.log.Warn("a host has not confirmed its report, so it gets no connections: is that TCP port reachable, and do this host's reports reach it?",
		"host", host.ID, "node", host.Addr, "err", why)
}
