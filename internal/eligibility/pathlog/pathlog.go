// Package pathlog tells the operator of the decisions about paths, in the same words for a node and a bare engine.
package pathlog

import (
	"cmp"
	"log/slog"

	"github.com/carom-dpr/carom/internal/eligibility"
)

// Write logs a change. If the settings fix the forwarding mode, no peer can be rerouted, and remedy says how to
// change them.
func Write(log *slog.Logger, key eligibility.PathKey, c eligibility.Change, isModeFixed bool, remedy string) {
	const needsRelay = "clients get a peer's replies only through this host, as behind a source filter, "
	log = log.With("peer", cmp.Or(key.Host, "all"), "service", key.Service, "frontend", key.Frontend)
	switch {
	case c == eligibility.Rerouted && isModeFixed:
		log.Warn(needsRelay+"and wait a second for them: "+remedy, "event", "mode-unfit")
	case c == eligibility.Rerouted:
		log.Warn(needsRelay+"so they all take the tunnel back", "event", "mode-changed")
	case c == eligibility.Ejected:
		log.Warn("a peer does not reply to clients that other hosts serve, so it gets only a few to try: check its firewall", "event", "peer-ejected")
	case c == eligibility.FoundOutlier:
		log.Warn("clients complete their handshakes only when another host serves them, so a peer gets only a few: "+
			"look for egress filters and policy routing on the hosts, and for filters on the way", "event", "path-stalled")
	case c == eligibility.Reinstated:
		log.Info("a peer replies to clients again", "event", "peer-reinstated")
	}
}
