package reports

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestWhichReportsAreMissed(t *testing.T) {
	for name, tt := range map[string]struct {
		periods, seqs, restarts uint64 // from one report that arrives to the next
		missed                  uint64
		heardBadly              bool
	}{
		"all arrive":              {periods: 1, seqs: 1},
		"the sender stalls":       {periods: 3, seqs: 1},
		"the sender restarts":     {periods: 3, seqs: 3, restarts: 1},
		"a relay has a newer one": {periods: 1, seqs: 2},
		"every other one is lost": {periods: 2, seqs: 2, missed: 10, heardBadly: true},
		"outages":                 {periods: 21, seqs: 21, missed: 200},
	} {
		table := NewTable(TableConfig{})
		var now time.Time
		for i := range uint64(11) {
			now = at(time.Duration(i*tt.periods) * DefaultPeriod)
			require.NoError(t, table.Receive(reportOf("b", 1+i*tt.restarts, 50+i*tt.seqs, 2, 0), now), name)
		}
		m := table.Members(now.Add(time.Minute))[0]
		require.Equal(t, tt.missed, m.Missed, name)
		require.Equal(t, tt.heardBadly, m.HeardBadly, name)
	}
}
