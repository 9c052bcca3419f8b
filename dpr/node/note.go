package node

import (
	"encoding/json"
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
)

// A note is what a router leaves with its pinned state. The kernel goes on forwarding to the peers, and for the
// hosts that were taken over, so the next router must judge these although it may never hear from them.
type note struct {
	Cluster string           `json:"cluster"`
	Written time.Time        `json:"written"`
	Records []cluster.Record `json:"records"`
}

func (n *Node) encodeNote(out *cluster.Output) []byte {
	text, _ := json.Marshal(note{n.cfg.Cluster, out.Now, out.Records(out.Now)}) // it has only plain data
	return text
}

// inherit returns the machine's first event. A host that has moved to another cluster inherits nothing.
func (n *Node) inherit() cluster.Event {
	var left note
	if text := n.host.Datapath.InheritedCheckpoint(); len(text) > 0 {
		if err := json.Unmarshal(text, &left); err != nil {
			n.cfg.Logger.Warn("cannot read which peers the last router knew, so their connections pause until they have reported", "err", err)
		}
	}
	if left.Cluster != n.cfg.Cluster {
		left.Records = nil
	}
	for i := range left.Records {
		left.Records[i].AddAge(time.Since(left.Written))
	}
	return cluster.Event{Request: cluster.Request{Kind: cluster.Inherit}, Records: left.Records}
}
