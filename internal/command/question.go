package command

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/loadinfo"
)

// A question is one that each host answers about itself. This host asks itself by a function call, and other
// hosts over the cluster's control channel.
type question[Q, A any] struct {
	path string
	// changes is set if the host changes something. Then others may only ask if the cluster has a key.
	changes bool
	answer  func(*router, context.Context, Q) (A, error)
	// patience is how long putAll waits for answers; 0 means askTime.
	patience time.Duration
}

var (
	errNoKey = errors.New("without a cluster key, a host can only be changed from the host itself: set keys on all hosts, or do it there")
	errOld   = errors.New("its version of carom does not support this: upgrade it")
	errNone  = errors.New("no router is running there: start it")
	errMute  = errors.New("it does not answer: is its TCP port 6080 open to this host? See \"carom doctor\"")
	// errForeign is for hosts that close the connection at once.
	errForeign = errors.New("it closed the connection: it is busy, or has another key; try again, and see \"carom doctor\"")
)

// handle answers the question when peers ask it.
func (q question[Q, A]) handle(mux *http.ServeMux, r *router) {
	mux.HandleFunc("POST "+q.path, func(w http.ResponseWriter, req *http.Request) {
		if q.changes && !r.keyed() {
			http.Error(w, errNoKey.Error(), http.StatusForbidden)
			return
		}
		var ask Q
		if err := json.NewDecoder(req.Body).Decode(&ask); err != nil {
			http.Error(w, "question not understood: "+err.Error(), http.StatusBadRequest)
			return
		}
		a, err := q.answer(r, req.Context(), ask)
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		answer(w, a)
	})
}

// put asks one host, which may be this one.
func (q question[Q, A]) put(ctx context.Context, r *router, host string, ask Q) (a A, err error) {
	if host == r.id {
		return q.answer(r, ctx, ask)
	}
	if q.changes && !r.keyed() {
		return a, errNoKey
	}
	return a, cure(host, r.node.Call(ctx, host, q.path, ask, &a))
}

// cure returns an error that says what to do if a host has not answered.
func cure(host string, err error) error {
	switch {
	case errors.Is(err, syscall.ECONNREFUSED): // the kernel answers, but no router
		return fmt.Errorf("host %s: %w", host, errNone)
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("host %s: %w", host, errMute)
	case errors.Is(err, io.EOF):
		return fmt.Errorf("host %s: %w", host, errForeign)
	case err != nil && strings.Contains(err.Error(), "404 page not found"):
		return fmt.Errorf("host %s: %w", host, errOld)
	}
	return err
}

// A reply is a host's answer, or the reason why there is none.
type reply[A any] struct {
	answer A
	err    error
}

// askTime is how long to wait for other hosts by default. It is short, since people wait for the result.
const askTime = 3 * time.Second

// putAll asks this host and all others that are not down.
func (q question[Q, A]) putAll(ctx context.Context, r *router, ask Q) map[string]reply[A] {
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(q.patience, askTime))
	defer cancel()
	var asking sync.WaitGroup
	var mu sync.Mutex
	replies := make(map[string]reply[A])
	for _, m := range r.node.Table().Members(time.Now()) {
		if m.State == loadinfo.Down || !m.Local && !m.Node.IsValid() {
			continue
		}
		asking.Go(func() {
			a, err := q.put(ctx, r, m.ID, ask)
			mu.Lock()
			defer mu.Unlock()
			replies[m.ID] = reply[A]{a, err}
		})
	}
	asking.Wait()
	return replies
}
