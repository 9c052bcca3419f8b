package command

import (
	"context"
	"log/slog"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/inspect/doctor"
	"github.com/carom-dpr/carom/internal/inspect/events"
	"github.com/carom-dpr/carom/internal/setting"
)

// checkTimeout limits how long a check waits for a running router to name its ports.
const checkTimeout = 10 * time.Second

// checkStart is newRouter without the running: it returns the error with which a router would fail to
// start, and passes on its warnings. If a router is running, this is about the one that replaces it.
func (s *settings) checkStart(ctx context.Context, warn func(text string)) error {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	var replaced []netip.AddrPort
	// Without a response there is no router, or one that is in the way; Check and openListeners find out which.
	_ = newAPIClient(s.socket).do(ctx, "GET", "/api/listeners", nil, &replaced)
	var log events.Log
	s.Logger = log.Tee(slog.New(slog.DiscardHandler))
	s.BeforeAttach = func() error {
		defer s.listeners.close() // a router that starts meanwhile waits only until Check returns
		return s.openListeners(replaced)
	}
	err := node.Check(s.Config, replaced)
	for _, e := range log.Since(time.Time{}) {
		if e.Level != "info" {
			warn(setting.StripPackageNames(e.Text))
		}
	}
	if err != nil {
		return s.locate(err)
	}
	return nil
}

// examineAlone checks a host on which no router is running.
func (s *settings) examineAlone(ctx context.Context) []doctor.Finding {
	return doctor.ExamineStopped(s.ID, func(warn func(string)) error { return s.checkStart(ctx, warn) })
}
