package daemon

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestNotificationsKeepUpWithTheWatchdog(t *testing.T) {
	for usec, want := range map[string]time.Duration{
		"":         statusInterval,
		"soon":     statusInterval,
		"60000000": statusInterval,
		"1500000":  500 * time.Millisecond,
	} {
		t.Setenv("WATCHDOG_USEC", usec)
		require.Equal(t, want, notifyInterval(), usec)
	}
}
