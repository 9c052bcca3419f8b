package httpload

import (
	"log/slog"
	"sync/atomic"
	"time"
)

// Wrap has two results, the handler and the changed service. A program that drops one of them runs as if all were well,
// so each of the two watches whether the other is used.

const (
	// misusePatience is how long one result may be used without the other before the log says so.
	misusePatience = 5 * time.Second
	// minClients is how many connections show that clients use a service. A single one may be a port scan.
	minClients = 5
)

// A usage records whether one of Wrap's results was ever used. Several goroutines may call its methods at once.
type usage struct {
	isSettled atomic.Bool               // it was used, or the log has said that it was not
	missedAt  atomic.Pointer[time.Time] // when it was first expected to be used
}

func (u *usage) record() {
	if !u.isSettled.Load() { // Writing each time would make all processors share the cache line.
		u.isSettled.Store(true)
	}
}

// expect notes that this result of Wrap should be in use by now. It logs the warning, at most once, if record has never
// been called and misusePatience has passed since the first call of expect.
func (u *usage) expect(service, warning string) {
	if u.isSettled.Load() {
		return
	}
	now := time.Now()
	u.missedAt.CompareAndSwap(nil, &now)
	if now.Sub(*u.missedAt.Load()) >= misusePatience && !u.isSettled.Swap(true) {
		slog.Warn(warning, "event", "httpload-unused", "service", service)
	}
}

const (
	serviceUnused = "httpload: the handler gets requests, but no router uses its service, so they are not balanced: " +
		"call Wrap once for a service, before the service is copied into the node's Config"
	handlerUnused = "httpload: the service gets connections, but its handler has had no request, so none is counted: " +
		"give the server the handler that Wrap returns"
)
