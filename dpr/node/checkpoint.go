package node

import (
	"encoding/json"
	"log/slog"
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
)

// A checkpoint is what a router leaves with its pinned state. The kernel goes on forwarding to the peers, and for the
// hosts that were taken over, so the next router must judge these although it may never hear from them.
type checkpoint struct {
	Cluster string           `json:"cluster"`
	Written time.Time        `json:"written"`
	Records []cluster.Record `json:"records"`
}

func encodeCheckpoint(name string, out *cluster.Output) []byte {
	saved := checkpoint{Cluster: name, Written: out.Now, Records: out.Records(out.Now)}
	text, _ := json.Marshal(saved) // Plain data cannot fail to encode.
	return text
}

// decodeCheckpoint returns the machine's first event. A host that has moved to another cluster inherits nothing.
func decodeCheckpoint(name string, text []byte, log *slog.Logger) cluster.Event {
	var saved checkpoint
	if len(text) > 0 {
		if err := json.Unmarshal(text, &saved); err != nil {
			log.Warn("cannot read which peers the last router knew, so their connections pause until they have reported", "err", err)
		}
	}
	if saved.Cluster != name {
		saved.Records = nil
	}
	for i := range saved.Records {
		saved.Records[i].AddAge(time.Since(saved.Written))
	}
	return cluster.Event{Request: cluster.Request{Kind: cluster.Inherit}, Records: saved.Records}
}
