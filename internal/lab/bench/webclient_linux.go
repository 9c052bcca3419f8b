package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/launch"
	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// A webClientRole is the clients of a web cluster. They send the simulator's requests, each
// request when it is due, however long others take.
type webClientRole struct {
	Scenario sim.Scenario
	Targets  []netip.AddrPort // by host; where all go to one place, only that
}

// A webResult is what the clients saw.
type webResult struct {
	Result         sim.Result
	Served, Failed int
	FirstErr       string
}

// realTime turns a time of the simulator, in which a mean request takes a second, into one of the cluster.
func realTime(t time.Duration) time.Duration { return time.Duration(float64(t) * timeUnit) }

func (r *webClientRole) Run(ctx context.Context) error {
	arrivals, err := r.Scenario.Arrivals()
	if err != nil {
		return err
	}
	distance := realTime(toDuration(r.Scenario.Distance))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// No deadline: a dial would fail by it before the context does.
	defer time.AfterFunc(realTime(toDuration(r.Scenario.Length)), cancel).Stop()
	sum, began := sim.NewSummary(r.Scenario), time.Now()
	out := &webResult{}
	var mu sync.Mutex
	record := func(came, work time.Duration, err error) (ended time.Duration) {
		ended = time.Duration(float64(time.Since(began)-2*distance) / timeUnit)
		mu.Lock()
		defer mu.Unlock()
		switch {
		case err == nil:
			sum.Add(came, ended, work)
			out.Served++
		case ctx.Err() == nil:
			out.Failed++
			out.FirstErr = err.Error()
		}
		return ended
	}
	page := pageOf(r.Scenario)
	var running sync.WaitGroup
	for i := range map[string]int{"polls": 300 * r.Scenario.Hosts, "uploads": r.Scenario.Hosts - 1}[r.Scenario.Unanswered] {
		running.Go(func() { record(0, 0, keepWaiting(ctx, r.Targets[i%len(r.Targets)], r.Scenario.Unanswered)) })
	}
	for a := range arrivals {
		cadence.Sleep(ctx, time.Until(began.Add(realTime(a.At))))
		running.Go(func() {
			to, get := r.Targets[a.Entry%len(r.Targets)], page.request
			if r.Scenario.KeepAlive > 0 {
				v := newVisitor(r.Scenario)
				defer v.CloseIdleConnections()
				get = v.request
			}
			ended := record(a.At, a.Work, get(ctx, to, a.Entry, realTime(a.Work)))
			for _, next := range a.Later {
				cadence.Sleep(ctx, realTime(next.Think))
				ended = record(ended+next.Think, next.Work, get(ctx, to, a.Entry, realTime(next.Work)))
			}
			cadence.Sleep(ctx, realTime(toDuration(r.Scenario.KeepAlive)))
		})
	}
	running.Wait()
	out.Result = sum.Result()
	launch.Report(out)
	return nil
}

// A webPage is the whole response to a request that has a connection of its own.
type webPage []byte

func pageOf(sc sim.Scenario) webPage {
	return lastResponse(strings.Repeat("x", len(httpBody)+sc.Download))
}

// expect reads until the end, and fails unless it gets the page. It keeps no copy, which would cost more than the transfer.
func (p webPage) expect(r io.Reader) error {
	buf := make([]byte, min(len(p), 64<<10))
	for rest := p; ; {
		n, err := r.Read(buf)
		if !bytes.HasPrefix(rest, buf[:n]) {
			return errWrongBytes
		}
		rest = rest[n:]
		if err == io.EOF && len(rest) == 0 {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// request requests a page that takes the server the time work. entry is the number of the entry host.
func (p webPage) request(ctx context.Context, to netip.AddrPort, entry int, work time.Duration) error {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", to.String())
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if _, err := fmt.Fprintf(conn, "GET /%d/%d HTTP/1.1\r\nHost: carom\r\nConnection: close\r\n\r\n", work, entry); err != nil {
		return err
	}
	return p.expect(conn)
}

// A slotServer is a host's web server: it waits as long as each request says, for a limited
// number at a time; the others queue.
type slotServer struct {
	number               int
	page                 webPage
	fails                bool // it closes each connection at once
	isExact              bool // it sleeps with sleepExactly
	requests, redirected atomic.Uint64
	idle                 sync.Map // its keys are the connections of visitors between two requests

	mu    sync.Mutex
	slots chan struct{}
	speed float64
	ctx   context.Context // of the run
}

// reset prepares the server for a run, which ends with ctx.
func (s *slotServer) reset(ctx context.Context, slots int, speed float64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ctx, s.slots, s.speed = ctx, make(chan struct{}, slots), speed
}

func (s *slotServer) setSpeed(speed float64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.speed = speed
}

func (s *slotServer) settings() (context.Context, chan struct{}, float64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ctx, s.slots, s.speed
}

// takeRedirectedShare returns the share of the requests since the last call that their entry host has not served.
func takeRedirectedShare(servers []*slotServer) float64 {
	var requests, redirected uint64
	for _, s := range servers {
		requests += s.requests.Swap(0)
		redirected += s.redirected.Swap(0)
	}
	return float64(redirected) / float64(max(requests, 1))
}

// serve serves a connection that has one request.
func (s *slotServer) serve(c net.Conn) { s.serveRequest(c) }

// serveRequest serves a connection's next request, and reports whether there was one.
func (s *slotServer) serveRequest(c net.Conn) bool {
	var work time.Duration
	buf, n := make([]byte, 256), 0
	for !bytes.HasSuffix(buf[:n], []byte("\r\n\r\n")) {
		m, err := c.Read(buf[n:])
		n += m
		if err != nil || n == len(buf) {
			return false
		}
	}
	var entry int
	if _, err := fmt.Sscanf(string(buf[:n]), "GET /%d/%d ", &work, &entry); err != nil || s.fails {
		return false
	}
	s.respond(c, s.page, work, entry)
	return true
}

// respond writes a response after the request has had a slot for its time.
func (s *slotServer) respond(w io.Writer, response []byte, work time.Duration, entry int) {
	ctx, slots, _ := s.settings()
	s.requests.Add(1)
	if entry != s.number {
		s.redirected.Add(1)
	}
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	case <-ctx.Done():
		return
	}
	_, _, speed := s.settings()
	work = time.Duration(float64(work) / speed)
	if s.isExact {
		if sleepExactly(work) == nil {
			w.Write(response)
		}
		return
	}
	select {
	case <-time.After(work):
		w.Write(response)
	case <-ctx.Done():
	}
}

// sleepExactly sleeps by a timer of the kernel. Go's own are up to a millisecond late unless a packet wakes the process,
// which would favour the balancer whose requests come most irregularly.
func sleepExactly(d time.Duration) error {
	if d <= 0 {
		return nil
	}
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return err
	}
	timer := os.NewFile(uintptr(fd), "timer")
	defer timer.Close()
	if err := unix.TimerfdSettime(fd, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(d))}, nil); err != nil {
		return err
	}
	_, err = timer.Read(make([]byte, 8))
	return err
}
