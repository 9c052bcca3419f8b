package choices

import (
	"cmp"
	"context"
	"log/slog"
	"time"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// Message is that of the records in the log of connections. It, the attributes and the reasons' names must not change.
const Message = "connection"

// writeInterval is the pause between two rounds of the writer, which would otherwise wake for each connection.
const writeInterval = 100 * time.Millisecond

// Dropped returns how many records the log of connections lacks, because it could not keep up.
func (c *Log) Dropped() uint64 { return c.dropped.Load() }

// Write logs each connection of the logged services when its choice has settled, until ctx is done. Then it logs the
// remaining ones. self is this host's ID. One goroutine at a time may call it.
//
// A record has the time of its connection's first packet, but is written after settleTime, or later still if the client
// repeats its SYN. A handshake that is never completed is logged, too.
//
// Limit: only the entry host's router writes the log, so these connections get no record:
//
//   - Connections that begin while no router runs on the entry host.
//   - Connections whose records are still unwritten when the router is killed, or a second after it is stopped.
//   - Flows that bypass the router because it has fallen behind, or because new connections exceed syn_rate. With BPF,
//     only UDP flows escape the log in this way. The metric carom_capture_packets_total counts their packets.
//   - Connections that the entry host's firewall keeps from being redirected.
func (c *Log) Write(ctx context.Context, to slog.Handler, self string) {
	for ctx.Err() == nil {
		if holdsSome := c.writeSettled(ctx, to, self, time.Now()); !holdsSome {
			select {
			case <-c.wake:
			case <-ctx.Done():
			}
		}
		cadence.Sleep(ctx, writeInterval)
	}
	c.writeSettled(ctx, to, self, time.Now().Add(24*time.Hour))
}

// writeSettled writes the entries that have settled by now, and reports whether others are left.
func (c *Log) writeSettled(ctx context.Context, to slog.Handler, self string, now time.Time) (holdsSome bool) {
	ctx = context.WithoutCancel(ctx)
	write := func(n uint64) (isHeld bool) {
		made, isTaken, isHeld := c.take(n, now)
		if isTaken && to.Enabled(ctx, slog.LevelInfo) && to.Handle(ctx, newLogRecord(&made, self)) != nil {
			c.dropped.Add(1)
		}
		return isHeld
	}
	for n := range c.held {
		if !write(n) {
			delete(c.held, n)
		}
	}
	for {
		n, isDue := c.scan(now)
		if !isDue {
			return n != 0 || len(c.held) > 0
		}
		if write(n) {
			c.held[n] = struct{}{}
		}
	}
}

// scan returns the number of the next entry, or 0 if there is none. It moves past the entry if that is due, which it is
// unless it is too young to have settled.
func (c *Log) scan(now time.Time) (n uint64, isDue bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n = max(c.scanned+1, c.oldest(len(c.ring)))
	if n > c.last {
		return 0, false
	}
	if e := c.at(n); e.isUnwritten && now.Sub(e.At) < settleTime {
		return n, false
	}
	c.scanned = n
	return n, true
}

// take returns the choice of an entry, and marks it as written, if it has settled. isHeld says that it has yet to.
func (c *Log) take(n uint64, now time.Time) (made control.Choice, isTaken, isHeld bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.at(n)
	if n < c.oldest(len(c.ring)) || !e.isUnwritten {
		return made, false, false
	}
	if now.Sub(e.At) < e.settles {
		return made, false, true
	}
	e.isUnwritten = false
	isTaken = e.Reason != control.Waiting // Such a client has outlasted its router, and the next one logs it.
	return e.Choice, isTaken, false
}

func newLogRecord(made *control.Choice, self string) slog.Record {
	r := slog.NewRecord(made.At, slog.LevelInfo, Message, 0)
	r.AddAttrs(
		slog.String("service", made.Service),
		slog.String("client", made.Client.String()),
		slog.String("frontend", made.Frontend.String()),
		slog.String("host", ServingHost(made, self)),
		slog.String("reason", reasons[made.Reason].name),
	)
	return r
}

// ServingHost returns the ID of the host that a choice names, or "" if it names none.
func ServingHost(made *control.Choice, self string) string {
	if !made.Reason.HasHost() {
		return ""
	}
	return cmp.Or(made.Host, self)
}
