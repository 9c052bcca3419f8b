package loadinfo

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Others learn that a host's holdings have changed from their version, and ask for them.
func TestHolds(t *testing.T) {
	now, boards := time.Now(), map[string]*Table{}
	for _, id := range []string{"a", "b"} {
		boards[id] = NewTable(TableConfig{HoldDown: NoHoldDown})
		require.NoError(t, boards[id].SetSelf(Self{ID: id, Services: []LocalService{{Name: "films"}, {Name: "music"}}}))
	}
	a, b := boards["a"], boards["b"]
	report := func() {
		r, ok := a.Report(now)
		require.True(t, ok)
		r, err := ParseReport(encode(t, r, nil), nil)
		require.NoError(t, err)
		require.NoError(t, b.Receive(r, now))
	}
	holds := func(board *Table, service string) []uint64 { return board.Snapshot(service, now).Hosts[0].Objects }
	report()
	require.Nil(t, holds(b, "films"), "everything")
	require.False(t, b.NeedsHoldings("a"))

	list := []uint64{3, 1, 2}
	a.SetObjects("films", list)
	list[0] = 9
	require.Equal(t, []uint64{1, 2, 3}, holds(a, "films"), "sorted, and a copy")
	report()
	require.True(t, b.NeedsHoldings("a"))
	require.Equal(t, []uint64{}, holds(b, "films"), "nothing that is known")

	ask := func() {
		text, err := json.Marshal(a.Holdings())
		require.NoError(t, err)
		var h Holdings
		require.NoError(t, json.Unmarshal(text, &h))
		b.SetHoldings("a", h)
	}
	changes, cancel := b.Subscribe()
	defer cancel()
	ask()
	<-changes
	require.False(t, b.NeedsHoldings("a"))
	require.Equal(t, []uint64{1, 2, 3}, holds(b, "films"))
	require.Nil(t, holds(b, "music"))

	a.SetObjects("films", []uint64{})
	require.NoError(t, a.SetSelf(Self{ID: "a", Services: []LocalService{{Name: "films"}}}), "it goes on holding that")
	report()
	require.True(t, b.NeedsHoldings("a"))
	require.Equal(t, []uint64{1, 2, 3}, holds(b, "films"), "until it is asked again")
	ask()
	require.Equal(t, []uint64{}, holds(b, "films"))

	a.SetObjects("films", nil)
	report()
	require.False(t, b.NeedsHoldings("a"))
	require.Nil(t, holds(b, "films"))
	require.False(t, b.NeedsHoldings("nobody"))
	b.SetHoldings("nobody", Holdings{})
}
