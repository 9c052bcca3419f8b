package node

import "github.com/carom-dpr/carom/internal/datapath/datapathtest"

func systemOf(s datapathtest.System) system { return system{s, s} }

// On returns the host with a double for its system.
func (h Host) On(s datapathtest.System) Host {
	h.system = systemOf(s)
	return h
}
