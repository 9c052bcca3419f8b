package command

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/carom-dpr/carom/internal/input/quote"
	"github.com/carom-dpr/carom/internal/inspect/choices"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// logOptions are the format and the level of the log.
type logOptions struct{ format, level string }

func logFlags(cmd *cobra.Command) *logOptions {
	o := new(logOptions)
	cmd.Flags().StringVar(&o.format, "log", "text", "log in this `format`: text or json")
	cmd.Flags().StringVar(&o.level, "level", "info", "log messages of this `level` and above: debug, info, warn or error")
	return o
}

func (o *logOptions) logger(to io.Writer) (*slog.Logger, error) {
	how := new(slog.HandlerOptions)
	var level slog.Level
	if err := level.UnmarshalText([]byte(o.level)); err != nil {
		return nil, fmt.Errorf("--level %q: give one of debug, info, warn, error", o.level)
	}
	how.Level = level
	if forms := []string{"text", "json"}; !slices.Contains(forms, o.format) {
		return nil, fmt.Errorf("--log %q: give one of %s", o.format, strings.Join(forms, ", "))
	}
	if o.format == "json" {
		return slog.New(slog.NewJSONHandler(quote.Writer(to), how)), nil // JSON escapes only some control characters
	}
	if isJournal(os.Getenv("JOURNAL_STREAM"), to) {
		how.ReplaceAttr = func(groups []string, a slog.Attr) slog.Attr {
			if len(groups) == 0 && a.Key == slog.TimeKey {
				return slog.Attr{} // the journal adds its own
			}
			return a
		}
		to = journal{to}
	}
	return slog.New(slog.NewTextHandler(to, how)), nil
}

// isJournal reports whether a file is the stream that systemd has connected to the journal.
func isJournal(stream string, to io.Writer) bool {
	if s, ok := to.(*asyncWriter); ok {
		to = s.to
	}
	f, ok := to.(*os.File)
	if !ok || stream == "" {
		return false
	}
	info, err := f.Stat()
	if err != nil {
		return false
	}
	stat, ok := info.Sys().(*syscall.Stat_t)
	return ok && stream == fmt.Sprintf("%d:%d", stat.Dev, stat.Ino)
}

// A journal replaces the level of a line by a priority prefix, see sd-daemon(3).
type journal struct{ io.Writer }

func (j journal) Write(line []byte) (int, error) {
	priorities := []struct{ level, prefix string }{
		{"level=ERROR ", "<3>"},
		{"level=WARN ", "<4>"},
		{"level=INFO ", "<6>"},
		{"level=DEBUG ", "<7>"},
	}
	for _, p := range priorities {
		if rest, ok := bytes.CutPrefix(line, []byte(p.level)); ok {
			_, err := j.Writer.Write(append([]byte(p.prefix), rest...))
			return len(line), err
		}
	}
	return j.Writer.Write(line)
}

// An asyncWriter buffers lines for a writer that may be slow or hang, so that logging never blocks. When maxQueuedLines
// are waiting, further lines are lost, and it logs how many.
type asyncWriter struct {
	to      io.Writer
	lines   chan []byte
	lost    atomic.Uint64
	room    chan struct{} // signalled after each write
	closing chan struct{}
	done    chan struct{}
}

const (
	maxQueuedLines = 1000
	// maxWrite is how many bytes of whole lines go into one write. A pipe keeps that many together (PIPE_BUF).
	maxWrite = 4096
	// flushTimeout is how long close waits for the last lines.
	flushTimeout = time.Second
)

// newAsyncWriter returns one that the caller must close.
func newAsyncWriter(to io.Writer) *asyncWriter {
	s := &asyncWriter{
		to: to, lines: make(chan []byte, maxQueuedLines),
		room: make(chan struct{}, 1), closing: make(chan struct{}), done: make(chan struct{}),
	}
	go func() {
		defer close(s.done)
		out := bufio.NewWriterSize(to, maxWrite)
		for {
			select {
			case line := <-s.lines:
				s.writeLine(out, line)
			case <-s.closing:
				for len(s.lines) > 0 {
					s.writeLine(out, <-s.lines)
				}
				return
			}
		}
	}()
	return s
}

// writeLine adds a line to out, and flushes that unless further lines are waiting.
func (s *asyncWriter) writeLine(out *bufio.Writer, line []byte) {
	flush := func() {
		_ = out.Flush()
		out.Reset(s.to) // an error must not end the log
		cadence.Signal(s.room)
	}
	if len(line) > out.Available() {
		flush()
	}
	_, _ = out.Write(line)
	if n := s.lost.Swap(0); n > 0 {
		fmt.Fprintf(out, "%d lines of the log were lost, since its reader was too slow\n", n)
	}
	if len(s.lines) == 0 {
		flush()
	}
}

// Write implements io.Writer. It never blocks.
func (s *asyncWriter) Write(line []byte) (int, error) {
	select {
	case s.lines <- slices.Clone(line):
	default:
		s.lost.Add(1)
	}
	return len(line), nil
}

// close returns when all lines are written, or after flushTimeout. Later lines are lost.
func (s *asyncWriter) close() {
	close(s.closing)
	select {
	case <-s.done:
	case <-time.After(flushTimeout):
	}
}

// A pacedHandler makes the records of connections wait while the queue of its asyncWriter is half full. They come in
// bursts, and would displace the other lines. Their writer can wait, and counts what it has to drop.
type pacedHandler struct {
	slog.Handler
	queue *asyncWriter
}

// Handle implements slog.Handler.
func (h pacedHandler) Handle(ctx context.Context, r slog.Record) error {
	for r.Message == choices.Message && len(h.queue.lines) >= maxQueuedLines/2 {
		select {
		case <-h.queue.room:
		case <-h.queue.closing:
			return os.ErrClosed
		}
	}
	return h.Handler.Handle(ctx, r)
}
