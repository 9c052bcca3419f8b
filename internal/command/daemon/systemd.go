package daemon

import (
	"context"
	"os"
	"strings"
	"time"

	systemd "github.com/coreos/go-systemd/v22/daemon"

	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// statusInterval is how often systemd gets the router's state, unless its watchdog needs it sooner.
const statusInterval = 2 * time.Second

// notifyInterval returns the time between two notifications. The watchdog gets three in its timeout, so one may be late.
func notifyInterval() time.Duration {
	if timeout, err := systemd.SdWatchdogEnabled(false); err == nil && timeout > 0 {
		return min(statusInterval, timeout/3)
	}
	return statusInterval
}

// notifySystemd reports the state of this host to systemd until ctx is done, if systemd has started this program. If
// the node hangs, so does notifySystemd, and the watchdog (WatchdogSec) restarts the router.
func (p *process) notifySystemd(ctx context.Context) {
	if os.Getenv("NOTIFY_SOCKET") == "" {
		return
	}
	p.notify(systemd.SdNotifyReady)
	defer p.notify(systemd.SdNotifyStopping)
	interval := notifyInterval()
	for more := true; more; more = cadence.Sleep(ctx, interval) {
		health, err := p.inspector.Health()
		text := health.String()
		if err != nil {
			text = err.Error()
		}
		p.notify(systemd.SdNotifyWatchdog, "STATUS="+strings.ReplaceAll(text, "\n", "; "))
	}
}

func (p *process) notify(what ...string) {
	if _, err := systemd.SdNotify(false, strings.Join(what, "\n")); err != nil {
		p.log.Debug("cannot notify systemd", "err", err)
	}
}
