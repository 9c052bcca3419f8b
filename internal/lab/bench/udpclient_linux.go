package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"time"
)

const (
	// repeatAfter is how long a UDP client waits for a reply before it repeats its request.
	repeatAfter = 500 * time.Millisecond
	// burstRequests is the number of requests in quick succession, as in a handshake.
	burstRequests = 4
	// fewestRequests begin a TURN session. A flow of a single request lasts only for timeouts.udp_new.
	fewestRequests = 2
)

var (
	errRefused = errors.New("refused")
	errNoReply = errors.New("no reply")
)

// A udpPattern says when a UDP client sends. After its first requests and its pause, if any, it sends steadily.
type udpPattern struct {
	name          string
	firstRequests int
	pauses        bool
	outwaits      bool // the pause lasts at least until the event is over
}

// udpPatterns are used in turn. Their number is odd, so that each dials every frontend.
var udpPatterns = []udpPattern{
	{name: "steady", firstRequests: burstRequests},
	{name: "two requests, pause", firstRequests: fewestRequests, pauses: true},
	{name: "burst, pause", firstRequests: burstRequests, pauses: true},
	{name: "two requests, pause beyond the event", firstRequests: fewestRequests, pauses: true, outwaits: true},
	{name: "burst, pause beyond the event", firstRequests: burstRequests, pauses: true, outwaits: true},
}

// A udpClient is a socket with one long session. If the session dies with its host, the client opens another
// on the same socket once it is refused, as real clients do. That session must survive the rest of the event.
type udpClient struct {
	udpPattern
	conn       net.Conn
	frontend   netip.Addr
	redirected bool       // the first session's server is not on the host that was dialled
	request    udpMessage // the latest

	giveUp context.CancelFunc // ends the pause and the repetitions
	ended  chan struct{}      // closed when the client has ended
	err    error              // why the session was lost; valid after its end

	mu       sync.Mutex
	server   byte          // the name of the session's server
	lostAt   time.Time     // when the session's host went away, if at all
	moveTime time.Duration // how long the client then had to send until a server replied

	// This is for a limit that FAULTS.md states.
	isCutOff bool // the session's host has been unreachable for its entry host
}

// A udpSchedule tells UDP clients how far the measurement is.
type udpSchedule struct {
	pause     time.Duration
	eventOver chan struct{} // closed when the event is over
	finishing chan struct{} // closed when the sessions should end
}

func newUDPSchedule(pause time.Duration) udpSchedule {
	return udpSchedule{pause: pause, eventOver: make(chan struct{}), finishing: make(chan struct{})}
}

// open begins a session with the first requests of the client's pattern.
func (u *udpClient) open(ctx context.Context) error {
	u.request = udpMessage{Session: rand.Uint64(), Number: u.request.Number}
	server, err := u.exchange(ctx, udpOpen)
	if err != nil {
		return err
	}
	u.mu.Lock()
	if ctx.Err() == nil { // a client that has given up cannot test the new session
		u.server = server
		u.lostAt = time.Time{}
	}
	u.mu.Unlock()
	return u.sendBurst(ctx, u.firstRequests-1)
}

// start continues the session in the background, until the schedule ends it or it is lost.
func (u *udpClient) start(ctx context.Context, s udpSchedule) {
	ctx, u.giveUp = context.WithCancel(ctx)
	u.ended = make(chan struct{})
	go func() {
		defer close(u.ended)
		defer u.conn.Close()
		u.run(ctx, s)
	}()
}

func (u *udpClient) run(ctx context.Context, s udpSchedule) {
	if u.pauses {
		waitFor(ctx, time.After(s.pause))
	}
	if u.outwaits {
		waitFor(ctx, s.eventOver)
	}
	u.err = u.sendSteadily(ctx, s.finishing)
	for errors.Is(u.err, errRefused) && u.isLossExpected() {
		if u.err = u.open(ctx); u.err == nil {
			u.err = u.sendSteadily(ctx, s.finishing)
		}
	}
}

func waitFor[T any](ctx context.Context, c <-chan T) {
	select {
	case <-ctx.Done():
	case <-c:
	}
}

// sendSteadily ends with a burst, so that even a session whose pause lasts to the end has to prove that it lives.
func (u *udpClient) sendSteadily(ctx context.Context, finishing <-chan struct{}) error {
	for {
		if _, err := u.exchange(ctx, udpContinue); err != nil {
			return err
		}
		select {
		case <-finishing:
			return u.sendBurst(ctx, burstRequests)
		case <-time.After(pacePeriod):
		}
	}
}

func (u *udpClient) sendBurst(ctx context.Context, requests int) error {
	for range requests {
		if _, err := u.exchange(ctx, udpContinue); err != nil {
			return err
		}
	}
	return nil
}

// exchange repeats a request until it gets a reply or ctx is done, and returns the name of the server.
func (u *udpClient) exchange(ctx context.Context, kind byte) (byte, error) {
	u.request.Kind = kind
	u.request.Number++
	began := time.Now()
	for ctx.Err() == nil {
		u.conn.Write(u.request.encode()) // a failure is like a lost datagram
		reply, ok := u.awaitReply(time.Now().Add(repeatAfter))
		if !ok {
			continue
		}
		if reply.Kind != udpRefused {
			return reply.Server, nil
		}
		u.recordMove(began)
		return 0, fmt.Errorf("%w by %q", errRefused, reply.Server)
	}
	return 0, errNoReply
}

// awaitReply returns the reply to the latest request, or the session's refusal. It ignores ICMP errors, as QUIC does.
func (u *udpClient) awaitReply(deadline time.Time) (udpMessage, bool) {
	u.conn.SetReadDeadline(deadline)
	buf := make([]byte, 64)
	for time.Now().Before(deadline) {
		n, _ := u.conn.Read(buf)
		reply, ok := parseUDPMessage(buf[:n])
		if !ok || reply.Session != u.request.Session {
			continue
		}
		if reply.Number == u.request.Number || reply.Kind == udpRefused {
			return reply, true
		}
	}
	return udpMessage{}, false
}

// expectLoss notes whether the session cannot go on.
func (u *udpClient) expectLoss(isLost lossRule) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if isLost(u.server, u.frontend) {
		u.lostAt = time.Now()
	}
}

// recordMove notes how long a request has waited for its refusal since the session's host went away, if it has.
func (u *udpClient) recordMove(requested time.Time) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if !u.lostAt.IsZero() {
		u.moveTime = max(u.moveTime, min(time.Since(requested), time.Since(u.lostAt)))
	}
}

// expectCutoff notes whether the entry host is going to take the session's host for gone.
func (u *udpClient) expectCutoff(isCutOff lossRule) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.isCutOff = isCutOff(u.server, u.frontend)
}

func (u *udpClient) isLossExpected() bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return !u.lostAt.IsZero()
}
