package callback

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/routine/panics"
)

const (
	// logPatience is much less than the time for which a load report or a heartbeat counts.
	logPatience = 100 * time.Millisecond
	// flushTimeout fits into the time in which a host must join again to keep its connections.
	flushTimeout   = time.Second
	maxQueuedLines = 1000
)

// QueuedLogger returns a logger that writes to another, and never waits for it longer than 100 ms. If to is nil, each
// line goes to the slog.Default() of its time. A logger that is queued already is returned as it is.
//
// While the other logger keeps up, a call returns when its line is written, and panics if the handler does. Once a line
// is late, no call waits until the queue is empty, so do not change a value after logging it. Lines that find the queue
// full are lost, and a later line counts them. A goroutine runs only while there are lines to write.
func QueuedLogger(to *slog.Logger) *slog.Logger {
	if queueOf(to) != nil {
		return to
	}
	return slog.New(queuedHandler{queue: &logQueue{to: to}, derive: func(h slog.Handler) slog.Handler { return h }})
}

// FlushLog gives a [QueuedLogger] up to a second for its late lines, and no time if it has been stuck for that long. Call
// it when the logger's owner ends, since the program may then exit.
func FlushLog(log *slog.Logger) {
	q := queueOf(log)
	if q == nil {
		return
	}
	q.mu.Lock()
	emptied := q.emptied
	stuckFor := time.Since(q.lineBegan)
	q.mu.Unlock()
	if emptied != nil {
		awaitWithin(emptied, flushTimeout-stuckFor)
	}
}

// queueOf returns the queue of a [QueuedLogger], and nil for any other.
func queueOf(log *slog.Logger) *logQueue {
	if log == nil {
		return nil
	}
	h, _ := log.Handler().(queuedHandler)
	return h.queue
}

// A queuedHandler leaves all calls of the program's handler to the queue, since any of them may need a lock that a stuck
// one holds.
type queuedHandler struct {
	queue  *logQueue
	derive func(slog.Handler) slog.Handler // adds the attributes and groups
}

// Enabled implements slog.Handler. Lines for debugging must not fill the queue of a log that may not even want them.
func (h queuedHandler) Enabled(_ context.Context, level slog.Level) bool {
	h.queue.mu.Lock()
	defer h.queue.mu.Unlock()
	return level >= slog.LevelInfo || !h.queue.isLate
}

// Handle implements slog.Handler.
func (h queuedHandler) Handle(ctx context.Context, r slog.Record) error {
	l := h.queue.newLine(ctx, r.Clone())
	l.derive = h.derive
	if !h.queue.add(l) {
		return nil
	}
	if !awaitWithin(l.done, logPatience) {
		h.queue.noteLate()
		return nil
	}
	if l.panicked != nil {
		panic(l.panicked)
	}
	return nil
}

// WithAttrs implements slog.Handler.
func (h queuedHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return queuedHandler{h.queue, func(to slog.Handler) slog.Handler { return h.derive(to).WithAttrs(slices.Clone(attrs)) }}
}

// WithGroup implements slog.Handler.
func (h queuedHandler) WithGroup(name string) slog.Handler {
	return queuedHandler{h.queue, func(to slog.Handler) slog.Handler { return h.derive(to).WithGroup(name) }}
}

// A line is a record on its way to the program's handler.
type line struct {
	ctx      context.Context
	record   slog.Record
	to       slog.Handler
	derive   func(slog.Handler) slog.Handler // may be nil
	done     chan struct{}
	panicked error // read it only after done is closed
}

func (l *line) write() {
	defer close(l.done)
	defer func() {
		if value := recover(); value != nil {
			l.panicked = fmt.Errorf("%v\n\n%s", value, debug.Stack())
		}
	}()
	if l.derive != nil {
		l.to = l.derive(l.to)
	}
	if l.to.Enabled(l.ctx, l.record.Level) {
		_ = l.to.Handle(l.ctx, l.record) // as slog.Logger does
	}
}

// A logQueue has the lines that wait for one logger.
type logQueue struct {
	to *slog.Logger // nil means slog.Default()

	mu        sync.Mutex
	lines     []*line
	lost      int           // lines that no line has counted yet
	isLate    bool          // a caller has given up since the queue was last empty
	emptied   chan struct{} // closed when the writer ends; nil while there is none
	lineBegan time.Time     // when the writer took its line
}

func (q *logQueue) newLine(ctx context.Context, r slog.Record) *line {
	return &line{ctx: ctx, record: r, to: cmp.Or(q.to, slog.Default()).Handler(), done: make(chan struct{})}
}

// add queues a line if there is room, and reports whether its caller should wait for it.
func (q *logQueue) add(l *line) (shouldWait bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.lines) >= maxQueuedLines {
		q.lost++
		return false
	}
	q.lines = append(q.lines, l)
	if q.emptied == nil {
		q.emptied = make(chan struct{})
		q.lineBegan = time.Now()
		q.startWriter()
	}
	return !q.isLate
}

func (q *logQueue) noteLate() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.isLate = q.emptied != nil
}

// startWriter writes the lines on a goroutine for which nobody waits, since the handler may never return.
func (q *logQueue) startWriter() {
	new(panics.Group).Go(context.Background(), func() {
		l := q.take()
		defer func() {
			if l != nil { // The handler has called runtime.Goexit, as that of a failing test may.
				q.startWriter()
			}
		}()
		for ; l != nil; l = q.take() {
			l.write()
		}
	})
}

// take returns the next line. If it returns nil, the writer must end.
func (q *logQueue) take() *line {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.lost > 0 && len(q.lines) <= maxQueuedLines/2 { // Any sooner, the counts could take all the room.
		r := slog.NewRecord(time.Now(), slog.LevelWarn, "lines of the log were lost, since it was too slow", 0)
		r.AddAttrs(slog.Int("lines", q.lost))
		q.lines = append(q.lines, q.newLine(context.Background(), r))
		q.lost = 0
	}
	if len(q.lines) == 0 {
		close(q.emptied)
		q.lines = nil
		q.emptied = nil
		q.isLate = false
		return nil
	}
	l := q.lines[0]
	q.lines = q.lines[1:]
	q.lineBegan = time.Now()
	return l
}
