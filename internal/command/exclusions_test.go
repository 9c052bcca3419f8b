package command

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/status"
)

func TestExclusionsAreShown(t *testing.T) {
	s := status.Status{ID: "a", Exclusions: []status.Exclusion{
		{Service: "web", Host: "b", Reason: "unhealthy", Why: "it is ill", Fault: true},
		{Service: "web", Host: "c", Reason: "draining", Why: "it drains"},
		{Service: "web", Host: "d", Frontend: netip.MustParseAddr("192.0.2.1"), Reason: "path-broken", Why: "lost", Fault: true},
	}}
	views := s.Exclusions
	require.Equal(t, []string{"b gets no new connections of web from a, c: it is ill", "c gets no new connections of web from a: it drains"},
		exclusionRemarks([]inspect.Host{{ID: "a", Exclusions: views}, {ID: "c", Exclusions: views[:1]}}))
}
