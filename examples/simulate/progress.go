package main

import (
	"fmt"
	"io"
	"os"
	"sync"
	"time"
)

// The time between two lines of progress. A shorter run shows none.
const (
	terminalInterval = time.Second
	fileInterval     = 5 * time.Second
)

// A progress shows how far a run is. It follows the clock, since a large run takes long for one per cent.
// On a terminal each line replaces the one before.
type progress struct {
	w          io.Writer
	isTerminal bool
	stop       chan struct{}
	showing    sync.WaitGroup

	mu   sync.Mutex
	done float64
}

// startProgress shows the progress until end is called.
func startProgress(w io.Writer) *progress {
	p := &progress{w: w, isTerminal: isTerminal(w), stop: make(chan struct{})}
	p.showing.Go(p.show)
	return p
}

func isTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	info, err := f.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0
}

func (p *progress) show() {
	began := time.Now()
	interval := fileInterval
	format := "%s\n"
	if p.isTerminal {
		interval = terminalInterval
		format = "\r%s \x1b[K"
		defer fmt.Fprint(p.w, "\r\x1b[K")
	}
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for {
		select {
		case <-p.stop:
			return
		case <-tick.C:
			fmt.Fprintf(p.w, format, p.line(time.Since(began)))
		}
	}
}

func (p *progress) line(took time.Duration) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	line := fmt.Sprintf("%.1f %% done after %v", 100*p.done, took.Round(time.Second))
	if p.done < 0.001 { // too little for an estimate
		return line
	}
	left := time.Duration(float64(took) * (1 - p.done) / p.done)
	return fmt.Sprintf("%s, about %v left", line, left.Round(time.Second))
}

// set records the share of the work that is done. Any goroutine may call it.
func (p *progress) set(done float64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.done = done
}

// end returns when nothing more will be written.
func (p *progress) end() {
	close(p.stop)
	p.showing.Wait()
}
