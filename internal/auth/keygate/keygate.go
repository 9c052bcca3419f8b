// Package keygate authenticates the caller of a TCP connection. The caller must prove that it has the cluster's pre-shared
// key, before the connection gets a server's processor time or one of its slots. An address proves nothing: any user of a
// host can connect from it.
//
// The called host sends 16 random bytes. The caller responds with their HMAC-SHA256, cut to 16 bytes, and gets one
// byte that says whether it may go on. That costs microseconds, and reveals nothing about the key to a stranger who
// calls. It does not protect what follows, so the protocol behind the gate must still authenticate its messages.
package keygate

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/auth/connlimit"
	"github.com/carom-dpr/carom/internal/routine/panics"
)

const (
	// Timeout limits the time for the proof, on both sides. It is long enough for a host that lacks processor time;
	// maxWaiting is what limits strangers.
	Timeout = 10 * time.Second
	// maxWaiting limits the connections that have not given their proof yet. A flood must open that many within a
	// caller's round-trip time to displace it, and the caller then tries again, up to maxAttempts times in all.
	maxWaiting  = 1024
	maxAttempts = 4

	proofLen = 16 // and that of the challenge
)

// The verdicts on a proof.
const (
	refused byte = iota
	admitted
)

// ErrRefused says that the called host does not have the caller's key.
var ErrRefused = errors.New("the host there has refused this one's key: are the cluster's keys or names different?")

// prove returns the response to a challenge. Hosts of other releases check it, so its computation must not change.
func prove(secret, challenge []byte) []byte {
	mac := hmac.New(sha256.New, secret)
	mac.Write([]byte("carom key gate"))
	mac.Write(challenge)
	return mac.Sum(nil)[:proofLen]
}

// Dial returns a connection from dial that has passed the gate of a [Listener].
func Dial(ctx context.Context, secret []byte, dial func() (net.Conn, error)) (net.Conn, error) {
	for attempt := 1; ; attempt++ {
		conn, err := dial()
		isDisplaced := errors.Is(err, syscall.ECONNRESET)
		if err == nil {
			if err = pass(ctx, conn, secret); err == nil {
				return conn, nil
			}
			_ = conn.Close()
			isDisplaced = err != ErrRefused && err != context.DeadlineExceeded && err != context.Canceled
			err = fmt.Errorf("it accepts connections, but: %w", err)
		}
		if !isDisplaced || attempt == maxAttempts {
			return nil, err
		}
	}
}

// pass gives the proof, and waits for the verdict.
func pass(ctx context.Context, conn net.Conn, secret []byte) error {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	challenge := make([]byte, proofLen)
	verdict := make([]byte, 1)
	_, err := io.ReadFull(conn, challenge)
	if err == nil {
		_, err = conn.Write(prove(secret, challenge))
	}
	if err == nil {
		_, err = io.ReadFull(conn, verdict)
	}
	switch {
	case !stop():
		return ctx.Err()
	case err == nil && verdict[0] != admitted:
		return ErrRefused
	}
	return err
}

// Listener returns a listener that accepts only the connections of l whose callers have one of the secrets. Those
// that have yet to prove it displace only each other. onRefused, unless it is nil, learns who has given a wrong
// proof. Several goroutines call both functions at once. The listener starts to work with the first Accept.
// Only Close ends it: ctx is for package panics.
func Listener(ctx context.Context, l net.Listener, secrets func() [][]byte, onRefused func(from net.Addr)) net.Listener {
	g := &gate{
		Listener:  l,
		secrets:   secrets,
		onRefused: onRefused,
		waiting:   connlimit.NewPool(maxWaiting),
		results:   make(chan result),
	}
	g.ctx, g.cancel = context.WithCancel(context.WithoutCancel(ctx))
	return g
}

type gate struct {
	net.Listener
	secrets   func() [][]byte
	onRefused func(net.Addr)
	waiting   *connlimit.Pool
	results   chan result

	ctx     context.Context // done after Close
	cancel  context.CancelFunc
	start   sync.Once
	running panics.Group
}

// A result is what Accept returns.
type result struct {
	conn net.Conn
	err  error
}

func (g *gate) Accept() (net.Conn, error) {
	g.start.Do(func() { g.running.Go(g.ctx, g.acceptAll) })
	select {
	case r := <-g.results:
		return r.conn, r.err
	case <-g.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Close closes the connections that Accept has not returned, too.
func (g *gate) Close() error {
	g.start.Do(func() {})
	g.cancel()
	err := g.Listener.Close()
	g.running.Wait()
	return err
}

// acceptAll leaves errors to the caller of Accept, who thereby sets the pace of further attempts.
func (g *gate) acceptAll() {
	for g.ctx.Err() == nil {
		conn, err := g.Listener.Accept()
		if err != nil {
			g.deliver(result{err: err})
			continue
		}
		// A connection that is reset leaves no port in TIME_WAIT. Otherwise a user of a peer's host who connects
		// again and again would soon leave its router no port to call from.
		setLinger(conn, 0)
		leave := g.waiting.Add(conn)
		g.running.Go(g.ctx, func() {
			if !g.check(conn, leave) || !g.deliver(result{conn: conn}) {
				_ = conn.Close()
			}
		})
	}
}

func (g *gate) deliver(r result) bool {
	select {
	case g.results <- r:
		return true
	case <-g.ctx.Done():
		return false
	}
}

// check reports whether a caller has proved that it has a secret. leave takes it out of the waiting connections.
func (g *gate) check(conn net.Conn, leave func()) bool {
	defer leave()
	ctx, cancel := context.WithTimeout(g.ctx, Timeout)
	defer cancel()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	challenge := make([]byte, proofLen)
	proof := make([]byte, proofLen)
	rand.Read(challenge)
	if _, err := conn.Write(challenge); err != nil {
		return false
	}
	if _, err := io.ReadFull(conn, proof); err != nil {
		return false
	}
	if !slices.ContainsFunc(g.secrets(), func(secret []byte) bool { return hmac.Equal(proof, prove(secret, challenge)) }) {
		if g.onRefused != nil {
			g.onRefused(conn.RemoteAddr())
		}
		if _, err := conn.Write([]byte{refused}); err == nil {
			_, _ = conn.Read(proof) // until the caller has the verdict, which a reset could overtake
		}
		return false
	}
	leave()
	setLinger(conn, -1)
	_, err := conn.Write([]byte{admitted})
	return err == nil
}

func setLinger(conn net.Conn, seconds int) {
	if tcp, isTCP := conn.(*net.TCPConn); isTCP {
		_ = tcp.SetLinger(seconds) // fails only if the connection has ended
	}
}
