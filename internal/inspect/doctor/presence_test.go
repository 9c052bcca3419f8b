package doctor

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAHostWithFindingsOfItsOwnIsOn(t *testing.T) {
	aboutX := []Finding{
		{Host: "a", Peer: "x", What: "reports", Presence: peerIsUnreachable},
		{Host: "b", Peer: "x", What: "tunnel"},
	}
	require.Len(t, MergeUnreachable(aboutX), 1)

	all := append(aboutX, Finding{Host: "x", What: "router"})
	require.Equal(t, all, MergeUnreachable(all))
}
