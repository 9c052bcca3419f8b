package figures

import (
	"fmt"
	"io"
	"sync"
)

// collector collects the results of experiments and writes their lines in order.
type collector struct {
	w        io.Writer
	checks   []check
	seeds    int
	progress func(float64)

	mu           sync.Mutex
	all          [][][]float64 // by check and seed
	left         []int         // by check: number of missing seeds
	next         int           // the first check that is not written
	finished     int
	lines, wrong int
}

// done adds the result of one experiment.
func (j *collector) done(check, seed int, values []float64) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.all[check][seed] = values
	j.left[check]--
	j.finished++
	if j.progress != nil {
		j.progress(float64(j.finished) / float64(len(j.checks)*j.seeds))
	}
	for ; j.next < len(j.checks) && j.left[j.next] == 0; j.next++ {
		for _, l := range j.checks[j.next].compare(j.all[j.next]) {
			j.lines++
			if !l.OK {
				j.wrong++
			}
			if _, err := fmt.Fprintln(j.w, l); err != nil {
				return err
			}
		}
		j.all[j.next] = nil
	}
	return nil
}
