package doctor

import (
	"fmt"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/inspect/status"
)

// listLoss returns the loss in percent for each peer whose paths are lossy.
func listLoss(s *status.Status) map[string]int {
	byPeer := make(map[string]int)
	for id, paths := range s.Paths {
		for _, p := range paths {
			if p.Loss > 0 {
				byPeer[id] = p.Loss
			}
		}
	}
	return byPeer
}

// examineLoss says whether the path to a peer loses many packets. Both ends use the same words, so that it is shown once.
func (h *Host) examineLoss(f *findings, id string, theirs *Description) {
	text := ""
	if percent := max(listLoss(h.Status)[id], theirs.Loss[h.ID]); percent > 0 {
		text = fmt.Sprintf("the path between %s and %s loses about %d %% of its packets, so new connections avoid it: %s",
			min(h.ID, id), max(h.ID, id), percent, eligibility.LossAdvice)
	}
	f.add("packet loss", id, "bad", text)
}
