package node

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/reports"
)

// A host that has exited cannot be queried, so its last report must show that it has no connections left.
func TestCountRedirected(t *testing.T) {
	web := reports.HashService("web")
	tests := []struct {
		name     string
		reported reports.State
		conns    uint32
		want     int
	}{
		{"it works", reports.Up, 3, 3},
		{"its report was made before the connections", reports.Up, 0, 3},
		{"it drains", reports.Draining, 1, 3},
		{"it has drained", reports.Draining, 0, 0},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			members := []reports.Member{{ID: "a", Local: true}, {
				ID: "b", State: reports.Down, Reported: tt.reported,
				Services: []reports.ServiceReport{{ID: reports.HashService("db"), Conns: 7}, {ID: web, Conns: tt.conns}},
			}}
			open := map[string]map[string]int{"b": {"web": 3, "db": 7}, "without a report": {"web": 1}}
			require.Equal(t, tt.want+1, countRedirected(members, open, "web"))
		})
	}
}
