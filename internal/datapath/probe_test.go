package datapath

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestIsProbePort(t *testing.T) {
	for port, want := range map[uint16]bool{4095: false, 4096: true, 8191: true, 8192: false} {
		require.Equal(t, want, IsProbePort(port), port)
	}
}
