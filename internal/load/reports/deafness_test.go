package reports

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestReportsSayWhetherTheHostIsDeaf(t *testing.T) {
	var told []bool
	b := newTableFor(t, TableConfig{OnDeafness: func(isDeaf bool) { told = append(told, isDeaf) }}, Self{
		ID: "b", Incarnation: 5, Node: node(2), Services: []LocalService{{Name: "www"}},
	})
	reportAt := func(now time.Duration) Report {
		b.Tick(at(now))
		r, _ := b.Report(at(now))
		require.Equal(t, Up, r.State, "observers must not lose the host")
		return r
	}
	require.True(t, reportAt(0).Deaf)
	require.True(t, reportAt(4*time.Second).Deaf)
	require.Empty(t, told, "the peers may still be starting")

	require.NoError(t, b.Receive(Report{ID: "observer", Incarnation: 1, Seq: 1}, at(5*time.Second)))
	deaf := reportAt(5 * time.Second)
	require.True(t, deaf.Deaf, "an observer is no peer")
	require.Equal(t, []bool{true}, told)

	require.NoError(t, b.Receive(reportOf("a", 1, 1, 1, 0), at(6*time.Second)))
	require.True(t, isLargeChange(&deaf, b.peekReport(at(6*time.Second))), "the peers learn of it early")
	require.False(t, reportAt(6*time.Second).Deaf, "one report is enough")
	require.False(t, reportAt(10*time.Second).Deaf, "a few lost reports do not matter")
	require.Equal(t, []bool{true, false}, told)

	require.True(t, reportAt(11*time.Second).Deaf, "a firewall may also be closed later")
	reportAt(16 * time.Second)
	reportAt(17 * time.Second)
	require.Equal(t, []bool{true, false, true}, told)
}

func TestNeitherNodesNorObserversAreDeaf(t *testing.T) {
	for name, table := range map[string]*Table{
		"node":     newTableFor(t, TableConfig{}, Self{ID: "b", Services: []LocalService{{Name: "www"}}}),
		"observer": newTableFor(t, TableConfig{OnDeafness: func(bool) {}}, Self{ID: "b"}),
	} {
		r, _ := table.Report(at(0))
		require.False(t, r.Deaf, name)
	}
}
