package node_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
)

// A range that begins at Port stays one range, so that it counts once against the limit.
func TestPortsReturnsWhatWasSet(t *testing.T) {
	for name, all := range map[string][]node.PortRange{
		"one port":            {{First: 80, Last: 80}},
		"a range":             {{First: 7000, Last: 7099}},
		"a range, and a port": {{First: 80, Last: 81}, {First: 443, Last: 443}},
		"a port, and a range": {{First: 443, Last: 443}, {First: 80, Last: 81}},
		"the last port":       {{First: 65535, Last: 65535}, {First: 1, Last: 2}},
	} {
		s := node.Service{Port: 9, MorePorts: []node.PortRange{{First: 11}}}
		s.SetPorts(all...)
		require.Equal(t, all, s.Ports(), name)
	}
}
