package inspect

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A host boots with its clock ahead, and NTP sets it back.
func TestHistoryGoesOnWhenTheClockIsSetBack(t *testing.T) {
	var h history
	now := time.Now()
	h.add(now.Add(time.Hour), sample{connections: 1}, nil)
	h.add(now, sample{connections: 2}, nil)
	shown := h.own.upTo(now.UnixNano() / int64(historyStep)).Connections
	require.Equal(t, []*int{new(1), new(2)}, shown[len(shown)-2:])
}
