package reports

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// duplicateTest is a table that has had reports of the host "a" at node 1, with Incarnation 5, for ten seconds.
type duplicateTest struct {
	t     *testing.T
	table *Table
	now   time.Duration
}

func newDuplicateTest(t *testing.T) *duplicateTest {
	w := &duplicateTest{t: t, table: NewTable(TableConfig{})}
	w.receiveFor(10*time.Second, reportOf("a", 5, 0, 1, 0))
	return w
}

// receiveFor lets d pass, with these reports in each period.
func (w *duplicateTest) receiveFor(d time.Duration, reports ...Report) {
	for range d / DefaultPeriod {
		w.now += DefaultPeriod
		for _, r := range reports {
			r.Seq = uint64(w.now)
			if err := w.table.Receive(r, at(w.now)); err != nil {
				require.ErrorIs(w.t, err, ErrConflict)
			}
		}
	}
}

func (w *duplicateTest) requireAt(want int, why string) {
	w.t.Helper()
	require.Equal(w.t, node(want), w.table.NodeAddr("a"), why)
}

func TestDuplicateWaitsUntilTheFirstIsGone(t *testing.T) {
	for _, incarnation := range []uint64{4, 6} { // its clock may be behind
		w, first, duplicate := newDuplicateTest(t), reportOf("a", 5, 0, 1, 0), reportOf("a", incarnation, 0, 2, 0)
		w.receiveFor(4*time.Second, duplicate)
		w.requireAt(1, "it came while reports of the first were lost")
		w.receiveFor(time.Minute, duplicate, first)
		w.receiveFor(25*time.Second, duplicate)
		w.requireAt(1, "it is a known duplicate")
		w.table.MarkDown("a", 5, at(w.now))
		w.receiveFor(time.Second, duplicate)
		first.Incarnation = 7
		w.receiveFor(time.Minute, first, duplicate)
		w.requireAt(1, "the router of the first has restarted")
		w.receiveFor(30*time.Second, duplicate)
		w.requireAt(2, "the first is gone for good")
	}
}

func TestHostMovesAfterItsDuplicateIsGone(t *testing.T) {
	w, first := newDuplicateTest(t), reportOf("a", 5, 0, 1, 0)
	w.receiveFor(time.Minute, first, reportOf("a", 6, 0, 2, 0))
	w.receiveFor(time.Minute, first)
	w.receiveFor(5*time.Second, reportOf("a", 7, 0, 3, 0))
	w.requireAt(3, "as soon as any host")
}

func TestNewTablePrefersTheOlderDuplicate(t *testing.T) {
	first, duplicate := reportOf("a", 5, 0, 1, 0), reportOf("a", 6, 0, 2, 0)
	for _, order := range [][]Report{{first, duplicate}, {duplicate, first}} {
		w := &duplicateTest{t: t, table: NewTable(TableConfig{})}
		w.receiveFor(time.Minute, order...)
		w.requireAt(1, "whichever reports first")
	}
}
