package placement

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// The values are computed by hand: connections that move, times the difference in risk.
func TestValueOfCopies(t *testing.T) {
	objects := []Object{{ID: 1, Demand: 10}, {ID: 2, Demand: 2}, {ID: 3}}
	holding := func(ids ...uint64) Host { return Host{MaxObjects: max(len(ids), 1), MaxConns: 10, Objects: ids} }
	half := 5 * (1 - refusalRisk(.25))
	for name, tt := range map[string]struct {
		objects []Object
		hosts   []Host
		o       Options
		want    Steps
	}{
		"half, then a third": {objects[:1], []Host{holding(1), holding(), holding()}, Options{},
			Steps{Copies: []Copy{{1, 1, half}, {1, 2, 10. / 3 * (refusalRisk(.5) - refusalRisk(1./6))}}}},
		"just worth it":     {objects[:1], []Host{holding(1), holding()}, Options{MinValue: half}, Steps{Copies: []Copy{{1, 1, half}}}},
		"a last copy stays": {objects, []Host{holding(1), holding(2)}, Options{}, Steps{}},
		"unless it has an origin": {objects, []Host{holding(1), holding(2)}, Options{HasOrigin: true, MaxCopies: 1},
			Steps{[]Copy{{1, 1, 4*(1-refusalRisk(.4)) - 2*(1-refusalRisk(.2))}}, []Copy{{2, 1, 0}, {1, 0, 5 * (1 - refusalRisk(.5))}}}},
		"a second copy goes": {[]Object{{ID: 3}, objects[0]}, []Host{holding(1, 3), holding(3)}, Options{},
			Steps{[]Copy{{1, 1, half}}, []Copy{{3, 1, 0}}}},
		"two share the load": {objects[1:2], []Host{holding(2), {MaxObjects: 1, MaxConns: 30, Objects: []uint64{2}}}, Options{},
			Steps{Spare: []Copy{{2, 0, .5 * (refusalRisk(2./30) - refusalRisk(.05))}}}},
	} {
		got, err := Plan(tt.objects, tt.hosts, tt.o)
		require.NoError(t, err)
		require.Equal(t, fmt.Sprintf("%.6v", tt.want), fmt.Sprintf("%.6v", got), name)
	}
}

func TestDemandGoesToTheLeastUsedHolders(t *testing.T) {
	r := rand.New(rand.NewPCG(3, 4))
	for range 100 {
		objects, hosts := randomInput(r)
		p, err := newPlan(objects, hosts, Options{})
		require.NoError(t, err)
		last := len(objects) - 1 // nothing has moved since it was spread
		left := objects[last].Demand
		for _, s := range p.holders[last] {
			left -= s.load
			for _, other := range p.holders[last] {
				require.True(t, s.load < 1e-9 || p.hosts[s.host].utilization() <= p.hosts[other.host].utilization()+1e-9)
			}
		}
		if len(p.holders[last]) > 0 {
			require.InDelta(t, 0, left, 1e-9)
		}
	}
}

func TestPlannedCopyIsNeitherDroppedNorReliedOn(t *testing.T) {
	for host, origin := range []bool{false, true} {
		p, err := newPlan([]Object{{}}, []Host{{MaxObjects: 1, MaxConns: 1, Objects: []uint64{0}}, {MaxObjects: 1, MaxConns: 1}}, Options{HasOrigin: origin})
		require.NoError(t, err)
		p.add(0, 1)
		p.planned[copyKey{0, 1}] = true
		_, victim := p.leastValuable(host)
		require.Equal(t, -1, victim)
	}
}
