package command

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"
)

// An event is an entry of a host's log.
type event struct {
	Time  time.Time `json:"time"`
	Host  string    `json:"host"` // whose log has it
	Level string    `json:"level"`
	Event string    `json:"event"` // its kind, such as host-silent, or "log" if it has none
	Text  string    `json:"text"`
	About string    `json:"about,omitempty"` // the hosts concerned, if any
	// Output is what a program has printed before it failed. It may have secrets.
	Output string `json:"output,omitempty"`
}

// maxEvents is how many events a host remembers. That is enough for weeks, since each is logged once.
const maxEvents = 1000

// An eventLog keeps the last events.
type eventLog struct {
	mu     sync.Mutex
	events []event
}

func (d *eventLog) add(e event) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.events) == maxEvents {
		d.events = slices.Delete(d.events, 0, 1)
	}
	d.events = append(d.events, e)
}

func (d *eventLog) since(t time.Time) []event {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(d.events), func(e event) bool { return !e.Time.After(t) })
}

// An eventHandler is a log handler that also writes to an eventLog.
type eventHandler struct {
	slog.Handler
	events *eventLog
}

// Handle implements slog.Handler.
func (d eventHandler) Handle(ctx context.Context, r slog.Record) error {
	if output := outputIn(&r); output != "" {
		r = r.Clone()
		r.AddAttrs(slog.String("output", output))
	}
	if r.Level >= slog.LevelInfo {
		d.events.add(newEvent(&r))
	}
	if !d.Handler.Enabled(ctx, r.Level) {
		return nil
	}
	return d.Handler.Handle(ctx, r)
}

// outputIn returns what a program has printed, if the record has its error.
func outputIn(r *slog.Record) (output string) {
	r.Attrs(func(a slog.Attr) bool {
		err, _ := a.Value.Any().(error)
		if failed, ok := errors.AsType[*programError](err); ok {
			output = failed.output
		}
		return true
	})
	return output
}

// Enabled implements slog.Handler. The eventLog gets events regardless of the log's level.
func (d eventHandler) Enabled(ctx context.Context, l slog.Level) bool {
	return l >= slog.LevelInfo || d.Handler.Enabled(ctx, l)
}

// WithAttrs implements slog.Handler.
func (d eventHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return eventHandler{d.Handler.WithAttrs(attrs), d.events}
}

// WithGroup implements slog.Handler.
func (d eventHandler) WithGroup(name string) slog.Handler {
	return eventHandler{d.Handler.WithGroup(name), d.events}
}

func newEvent(r *slog.Record) event {
	e := event{Time: r.Time, Level: strings.ToLower(r.Level.String()), Event: "log"}
	var more []string
	why := ""
	r.Attrs(func(a slog.Attr) bool {
		value := strings.Trim(a.Value.String(), "[]")
		switch a.Key {
		case "event":
			e.Event = value
			return true
		case "output":
			e.Output = a.Value.String()
			return true
		case "err":
			why = ": " + stripPackageNames(value)
			return true
		case "host", "peer", "hosts", "peers", "from":
			e.About = value
		}
		if value != "" {
			more = append(more, a.Key+" "+value)
		}
		return true
	})
	e.Text = r.Message
	if len(more) > 0 {
		e.Text = fmt.Sprintf("%s (%s)", r.Message, strings.Join(more, ", "))
	}
	e.Text += why
	return e
}

var eventsRPC = rpc[time.Time, []event]{path: "/events", respond: func(r *router, _ context.Context, since time.Time) ([]event, error) {
	return r.eventLog.since(since), nil
}}

// events returns the events of the whole cluster, newest last.
func (r *router) events(ctx context.Context, since time.Time) (all []event, err error) {
	for host, result := range eventsRPC.callAll(ctx, r, since) {
		err = errors.Join(err, result.err)
		for _, e := range result.response {
			if e.Host = host; e.Time.After(since) { // a shared call returns all
				all = append(all, e)
			}
		}
	}
	slices.SortFunc(all, func(a, b event) int { return cmp.Or(a.Time.Compare(b.Time), cmp.Compare(a.Host, b.Host)) })
	return all, err
}
