package node

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/util/cadence"
)

// An inbox queues the input of the loop. Several goroutines may call its methods at once.
type inbox struct {
	// The queues hold pointers, so that they are small while empty.
	events chan *cluster.Event
	// Unverified reports have their own queue, so that a flood of replayed reports cannot crowd out other events.
	unverified chan *cluster.Event
	wake       chan struct{} // signalled with each item
	isBusy     atomic.Bool   // cluster.MaxVerifications reports are being verified already
}

func newInbox() *inbox {
	return &inbox{
		events:     make(chan *cluster.Event, maxPeers),
		unverified: make(chan *cluster.Event, cluster.MaxVerifications),
		wake:       make(chan struct{}, 1),
	}
}

// post queues an event, and fails only if ctx is done first.
func (b *inbox) post(ctx context.Context, e cluster.Event) error {
	select {
	case b.events <- &e:
		cadence.Signal(b.wake)
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (b *inbox) postRetirement(ctx context.Context, host string) error {
	return b.post(ctx, cluster.Event{Request: cluster.Request{Kind: cluster.Retire, Peer: host}})
}

// postUnverified queues a report that needs verifying, unless isBusy is set or the queue is full. It never blocks.
func (b *inbox) postUnverified(r reports.Report, at time.Time) (queued bool) {
	if b.isBusy.Load() {
		return false
	}
	request := cluster.Request{Kind: cluster.UnverifiedReport, Report: &r, Sent: at}
	select {
	case b.unverified <- &cluster.Event{Request: request}:
		cadence.Signal(b.wake)
		return true
	default:
		return false
	}
}

// take returns the events that are waiting. Only the loop calls it.
func (b *inbox) take() (events []cluster.Event) {
	for _, queue := range []chan *cluster.Event{b.events, b.unverified} {
		for range len(queue) {
			event := <-queue
			events = append(events, *event)
		}
	}
	return events
}
