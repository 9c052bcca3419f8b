package loadinfo

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// twins is a board that has heard the host "a" at node 1, with Boot 5, for ten seconds.
type twins struct {
	t     *testing.T
	board *Table
	now   time.Duration
}

func newTwins(t *testing.T) *twins {
	w := &twins{t: t, board: NewTable(TableConfig{})}
	w.hear(10*time.Second, says("a", 5, 0, 1, 0))
	return w
}

// hear lets d pass, with these reports in each period.
func (w *twins) hear(d time.Duration, reports ...Report) {
	for range d / DefaultPeriod {
		w.now += DefaultPeriod
		for _, r := range reports {
			r.Seq = uint64(w.now)
			if err := w.board.Receive(r, at(w.now)); err != nil {
				require.ErrorIs(w.t, err, ErrConflict)
			}
		}
	}
}

func (w *twins) requireAt(want int, why string) {
	w.t.Helper()
	require.Equal(w.t, node(want), w.board.Member("a", at(w.now)).Node, why)
}

func TestTwinWaitsUntilTheFirstIsGone(t *testing.T) {
	for _, boot := range []uint64{4, 6} { // its clock may be behind
		w, first, twin := newTwins(t), says("a", 5, 0, 1, 0), says("a", boot, 0, 2, 0)
		w.hear(4*time.Second, twin)
		w.requireAt(1, "it came while reports of the first were lost")
		w.hear(time.Minute, twin, first)
		w.hear(25*time.Second, twin)
		w.requireAt(1, "it is known to be a twin")
		w.board.MarkDown("a", 5, at(w.now))
		w.hear(time.Second, twin)
		first.Incarnation = 7
		w.hear(time.Minute, first, twin)
		w.requireAt(1, "the router of the first has restarted")
		w.hear(30*time.Second, twin)
		w.requireAt(2, "the first is gone for good")
	}
}

func TestHostMovesAfterItsTwinIsGone(t *testing.T) {
	w, first := newTwins(t), says("a", 5, 0, 1, 0)
	w.hear(time.Minute, first, says("a", 6, 0, 2, 0))
	w.hear(time.Minute, first)
	w.hear(5*time.Second, says("a", 7, 0, 3, 0))
	w.requireAt(3, "as soon as any host")
}

func TestNewBoardPrefersTheFirstTwin(t *testing.T) {
	first, twin := says("a", 5, 0, 1, 0), says("a", 6, 0, 2, 0)
	for _, order := range [][]Report{{first, twin}, {twin, first}} {
		w := &twins{t: t, board: NewTable(TableConfig{})}
		w.hear(time.Minute, order...)
		w.requireAt(1, "whichever it hears first")
	}
}
