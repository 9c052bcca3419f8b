package command

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/internal/eligibility"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/status"
)

// monitor records the state of this host every two seconds, and reports it to systemd, until ctx is done. If
// the node hangs, so does monitor, and systemd's watchdog (WatchdogSec) restarts the router.
func (r *router) monitor(ctx context.Context) {
	r.notify(daemon.SdNotifyReady)
	defer r.notify(daemon.SdNotifyStopping)
	var until time.Time
	for before := uint64(0); ; {
		s := r.node.Control().Status()
		now := countRefused(&s.Reports)
		if now > before && r.initial.Transport != nil {
			until = time.Now().Add(maxSeedRetry)
		}
		r.refusing.Store(now > before || time.Now().Before(until))
		before = now
		r.history.add(time.Now(), sampleOf(&s), s.Members)
		health, err := r.checkHealth(&s)
		text := health.String()
		if err != nil {
			text = err.Error()
		}
		r.notify(daemon.SdNotifyWatchdog, "STATUS="+strings.ReplaceAll(text, "\n", "; "))
		select {
		case <-ctx.Done():
			return
		case <-time.After(max(cadence.Wait(time.Now(), historyStep), historyStep/4)):
		}
	}
}

func sampleOf(s *status.Status) (sum sample) {
	for name := range s.Services {
		v := viewService(s, name)
		sum = sample{sum.connections + v.Connections, sum.dialled + v.Dialled, sum.served + v.Served}
	}
	return sum
}

// maxSeedRetry is the longest time between two attempts of gossip to reach a seed. Only those show that
// the seed is still refused.
const maxSeedRetry = 30 * time.Second

// notify sends a state to systemd, if systemd has started this program.
func (r *router) notify(what ...string) {
	if _, err := daemon.SdNotify(false, strings.Join(what, "\n")); err != nil {
		r.log.Debug("cannot notify systemd", "err", err)
	}
}

const noChannel = "it reports, but does not respond on the control channel: open its TCP port (tunnel_port, by default 6080), and the same UDP port"

// A healthView is the state of a router that does its work.
type healthView struct {
	state     loadinfo.State
	isAlone   bool     // it has joined, and no other host reports
	unhealthy []string // a sentence for each unhealthy service
	blocked   []string // see describeBlockedPeers
}

func (h healthView) problems() []string { return slices.Concat(h.unhealthy, h.blocked) }

// String returns a word for the state, and a line for each problem.
func (h healthView) String() string {
	state := h.state.String()
	if h.isAlone {
		state = "alone"
	}
	return strings.Join(append([]string{state}, h.problems()...), "\n")
}

// checkHealth returns the router's state, or an error if the router does not do its work.
func (r *router) checkHealth(s *status.Status) (h healthView, _ error) {
	if err := r.ended.Load(); err != nil {
		return h, errors.Join(errors.New("the router has ended"), *err)
	}
	if gone := s.DatapathStats.Missing; len(gone) > 0 {
		return h, fmt.Errorf("no packets are captured on %s until there is an interface with that name again", strings.Join(gone, ", "))
	}
	if s.DatapathStats.Blocked != "" {
		return h, fmt.Errorf("no packets reach the router, so this host serves only its own clients: %s", s.DatapathStats.Blocked)
	}
	if len(s.Lost) > 0 {
		return h, fmt.Errorf("this host has lost the addresses %v: add them again, or change the configuration", s.Lost)
	}
	others := 0
	for i := range s.Members {
		if m := &s.Members[i]; !m.Local && m.State != loadinfo.Down {
			others++
		}
	}
	if why := r.describeRefusal(); others == 0 && why != "" {
		return h, fmt.Errorf("this host cannot join the others: %s", why)
	}
	h = healthView{state: s.State, isAlone: others == 0 && !s.Joining, blocked: describeBlockedPeers(s)}
	for _, name := range sortedKeys(s.Services) {
		isIdle := slices.ContainsFunc(s.Exclusions, func(x status.Exclusion) bool { // like an IPVS director, it needs no server
			return x.Host == s.ID && x.Service == name && x.Reason == string(eligibility.NoWeight)
		})
		if !s.Services[name].Healthy && !isIdle {
			h.unhealthy = append(h.unhealthy, fmt.Sprintf("service %s: its server is unhealthy", name))
		}
	}
	return h, nil
}

// describeBlockedPeers names the peers that report, but that this host cannot use. A firewall is the usual cause.
func describeBlockedPeers(s *status.Status) (lines []string) {
	for _, id := range s.SyncFailed {
		lines = append(lines, fmt.Sprintf("peer %s: %s", id, explainSyncFailure(id, s)))
	}
	for _, m := range s.Members {
		if m.State != loadinfo.Up {
			continue
		}
		if i := slices.IndexFunc(s.Paths[m.ID], func(p status.Path) bool { return !p.OK }); i >= 0 && m.OnTimeFor > maxProbeDelay {
			lines = append(lines, fmt.Sprintf("peer %s: %s", m.ID, s.Paths[m.ID][i].Why))
		}
	}
	return lines
}

// explainSyncFailure says why a host that reports may not respond: it responds only to those whose reports it gets.
func explainSyncFailure(id string, s *status.Status) string {
	addr, isUnlisted := s.Unlisted[id]
	if !isUnlisted {
		return noChannel
	}
	if usesBroadcast(s) {
		return noChannel + "; or it misses this host's reports: " + broadcastHint
	}
	return fmt.Sprintf("it reports, but gets no reports from this host: add %v to peers here", addr)
}

// maxProbeDelay is how long the first probes of a peer may take.
const maxProbeDelay = 5 * time.Second
