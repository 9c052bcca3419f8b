package node

import "github.com/carom-dpr/carom/internal/datapath/datapathtest"

func systemOf(s datapathtest.System) system { return system{s, s} }

// On returns the host with a double for its system.
func (h Host) On(s datapathtest.System) Host {
	h.system = systemOf(s)
	return h
}

// Pinned returns the host as one whose connections survive its router.
func (h Host) Pinned() Host {
	h.pinned = true
	return h
}
