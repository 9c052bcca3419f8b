package inspect

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/auth/keygate"
	"github.com/carom-dpr/carom/internal/inspect/doctor"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/routine/panics"
	"github.com/carom-dpr/carom/internal/rpc"
)

// A procedure is a question that each host answers about itself. Q is the request, and A the response. This host is
// asked by a function call, and other hosts over the cluster's control channel. They may be of another release, so
// the path must not change, nor a name in the JSON of Q or A.
type procedure[Q, A any] struct {
	path    string
	respond func(*run, context.Context, Q) (A, error)
	// timeout is how long callAll waits for responses; 0 means rpcTimeout.
	timeout time.Duration
}

var (
	errUnsupported = errors.New("its version of carom does not support this: upgrade it")
	errNoResponse  = errors.New("it does not respond: is its TCP port (tunnel_port, by default 6080) open to this host? See \"carom doctor\"")
	errSlow        = errors.New("it does not respond in time, although it has accepted the connection: its router is busy or hangs; try again, and see \"carom doctor\"")
	errPanic       = errors.New("carom has failed to answer: the log says why")
	// errClosed is for hosts that close the connection at once.
	errClosed = errors.New("it closed the connection: it is busy, or has not heard of this host; try again, and see \"carom doctor\"")
)

// register lets peers call the procedure.
func (q procedure[Q, A]) register(mux *http.ServeMux, in *Inspector) {
	rpc.Handle(mux, q.path, func(ctx context.Context, _ string, request Q) (a A, err error) {
		r := in.current()
		if r.alone != nil { // the router is starting or ending
			return a, r.alone
		}
		return q.respond(r, ctx, request)
	})
}

// call calls one host, which may be this one.
func (q procedure[Q, A]) call(ctx context.Context, r *run, host string, request Q) (a A, err error) {
	if host == r.id {
		return q.respond(r, ctx, request)
	}
	err = r.source.Call(ctx, host, q.path, request, &a)
	return a, explainCallError(host, err)
}

// explainCallError returns an error that says what to do if a host has not responded.
func explainCallError(host string, err error) error {
	switch {
	case errors.Is(err, syscall.ECONNREFUSED): // the host's kernel replies, but no router listens
		return fmt.Errorf("host %s: %w", host, doctor.ErrNoRouter)
	case errors.Is(err, rpc.ErrUnderWay):
		return fmt.Errorf("host %s: %w", host, errSlow)
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("host %s: %w", host, errNoResponse)
	case errors.Is(err, keygate.ErrRefused):
		return fmt.Errorf("host %s: %w", host, keygate.ErrRefused)
	case errors.Is(err, io.EOF):
		return fmt.Errorf("host %s: %w", host, errClosed)
	case errors.Is(err, errors.ErrUnsupported):
		return fmt.Errorf("host %s: %w", host, errUnsupported)
	}
	return err
}

// An rpcResult is a host's response, or the reason why there is none.
type rpcResult[A any] struct {
	response A
	err      error
}

// rpcTimeout is how long to wait for other hosts by default. It is short, since people wait for the result.
const rpcTimeout = 3 * time.Second

// callAll calls this host and all others that are not down. Without a router it calls only this host, so the
// procedure must then not need one.
func (q procedure[Q, A]) callAll(ctx context.Context, r *run, request Q) map[string]rpcResult[A] {
	if r.alone != nil {
		a, err := q.respond(r, ctx, request)
		return map[string]rpcResult[A]{r.id: {response: a, err: err}}
	}
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(q.timeout, rpcTimeout))
	defer cancel()
	var calling panics.Group
	var mu sync.Mutex
	results := make(map[string]rpcResult[A])
	for _, m := range r.source.Members() {
		isCallable := m.Local || m.Node.IsValid()
		if m.State == reports.Down || !isCallable {
			continue
		}
		calling.Go(ctx, func() {
			a, err := q.call(ctx, r, m.ID, request)
			mu.Lock()
			defer mu.Unlock()
			results[m.ID] = rpcResult[A]{response: a, err: err}
		})
	}
	calling.Wait()
	return results
}
