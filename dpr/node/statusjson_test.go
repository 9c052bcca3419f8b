package node_test

import (
	"encoding/json"
	"math"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/flowstate"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/lb"
)

// People read a status in words, and programs read it as JSON.
func TestStatusIsReadable(t *testing.T) {
	text, err := json.Marshal(&node.Status{
		ID:            "a \"b\"\x01",
		State:         loadinfo.Draining,
		Drain:         node.StopServing,
		Members:       []loadinfo.Member{{ID: "b", Node: netip.MustParseAddrPort("10.0.0.2:6080"), Age: 394335564}},
		Engine:        tracking.Stats{Flows: map[flowstate.State]int{flowstate.Established: 3}},
		Takeovers:     []node.Takeover{{}},
		DatapathStats: node.DatapathStats{Missing: []string{"eth1"}},
		MTU:           map[string]int{"b": 1456},
		Paths:         map[string][]node.PathStatus{"b": {{}}},
	})
	require.NoError(t, err)
	var decoded struct {
		ID, State, Drain string
		Members          []struct{ Node, State, Age string }
		Engine           struct{ Flows map[string]int }
		MTU              map[string]int
	}
	require.NoError(t, json.Unmarshal(text, &decoded))
	require.Equal(t, "a \"b\"\x01", decoded.ID)
	require.Equal(t, "draining", decoded.State)
	require.Equal(t, "serving", decoded.Drain)
	require.Equal(t, "10.0.0.2:6080", decoded.Members[0].Node)
	require.Equal(t, (394 * time.Millisecond).String(), decoded.Members[0].Age)
	require.Equal(t, map[string]int{"established": 3}, decoded.Engine.Flows)
	require.Equal(t, map[string]int{"b": 1456}, decoded.MTU)

	number, err := json.Marshal(flowstate.Established)
	require.NoError(t, err)
	require.Regexp(t, `^\d+$`, string(number), "hosts tell each other states as numbers")
}

func TestStatusHasNamesForHashes(t *testing.T) {
	s := node.Status{
		Services: map[string]node.ServiceStatus{"web": {}},
		Members: []loadinfo.Member{{ID: "b"}, {
			Takeovers: []loadinfo.HostHash{loadinfo.HashHost("b"), 0xabc},
			Services:  []loadinfo.ServiceReport{{ID: loadinfo.HashService("web")}},
			Resources: lb.Resources{CPU: -1, Memory: 0.5, Network: -1},
		}},
	}
	text, err := json.Marshal(s)
	require.NoError(t, err)
	require.Contains(t, string(text), `"Takeovers":["b","#00000abc"]`)
	require.Contains(t, string(text), `"Resources":{"Memory":0.5,"Disk":0},"Services":[{"ID":"web",`)
	require.NotContains(t, string(text), `"MTU"`)

	s.Members[0].Resources.CPU = float32(math.NaN())
	_, err = json.Marshal(s)
	require.ErrorContains(t, err, "NaN")
}
