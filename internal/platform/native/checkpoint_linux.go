package native

import (
	"net/netip"

	"github.com/carom-dpr/carom/internal/datapath/bpf"
	"github.com/carom-dpr/carom/internal/datapath/steer"
	"github.com/carom-dpr/carom/internal/node/spec"
)

// ReadCheckpoint implements platform.CheckpointReader. It asks both datapaths, since neither is chosen yet. What it cannot
// read, the router cannot adopt either, and the router says so.
func (Machine) ReadCheckpoint(sp *spec.Spec) []byte {
	if text, _ := bpf.LeftoverCheckpoint(bpf.Config{Pin: sp.Pin, Node: netip.AddrPortFrom(sp.Addr, sp.TunnelPort)}); text != nil {
		return text
	}
	text, _ := steer.LeftoverCheckpoint()
	return text
}
