package lb

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNames(t *testing.T) {
	require.Equal(t, "serve redirect refuse action 9", fmt.Sprint(Serve, Redirect, Refuse, Action(9)))
	require.Equal(t, "none local|draining stale|unhealthy|0x80", fmt.Sprint(Flags(0), Local|Draining, Stale|Unhealthy|0x80))
}
