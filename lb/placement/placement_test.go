package placement

import (
	"cmp"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCopiesPopularObjects(t *testing.T) {
	objects := []Object{{ID: 7, Demand: 12}, {ID: 8, Demand: 1}, {ID: 9, Demand: 0}}
	hosts := []Host{{MaxObjects: 2, MaxConns: 10, Objects: []uint64{7, 8}}, {MaxObjects: 2, MaxConns: 10, Objects: []uint64{9}}}
	s, err := Plan(objects, hosts, Options{})
	require.NoError(t, err)
	require.Len(t, s.Copies, 1)
	require.EqualValues(t, 7, s.Copies[0].Object)
	require.Equal(t, 1, s.Copies[0].Host)
	require.Greater(t, s.Copies[0].Value, 2.0)
	require.Empty(t, s.Spare, "the last copies")

	hosts[1].Objects = []uint64{9, 7}
	objects[0].Demand = 1
	s, err = Plan(objects, hosts, Options{})
	require.NoError(t, err)
	require.Empty(t, s.Copies)
	require.Len(t, s.Spare, 1, "two copies of what one host can serve")
	require.EqualValues(t, 7, s.Spare[0].Object)
	require.Less(t, s.Spare[0].Value, 0.1)
}

func TestIdleHostsNeedNoCopies(t *testing.T) {
	s, err := Plan(nil, nil, Options{})
	require.NoError(t, err)
	require.Empty(t, s)
	s, err = Plan([]Object{{ID: 1}}, []Host{{MaxObjects: 1, MaxConns: 1, Objects: []uint64{1}}, {MaxObjects: 1, MaxConns: 1}}, Options{MaxCopies: 9})
	require.NoError(t, err)
	require.Empty(t, s)
}

// Whatever the input, copies fit once the spare ones are dropped, and at least one copy of
// each object is left.
func TestPlanKeepsACopyOfEachObject(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	copies := 0
	for range 300 {
		objects, hosts := randomInput(r)
		o := Options{MaxCopies: r.IntN(20), HasOrigin: r.IntN(4) == 0}
		s, err := Plan(objects, hosts, o)
		require.NoError(t, err)
		copies += len(s.Copies)
		left, held := map[uint64]int{}, map[uint64]bool{}
		for i, h := range hosts {
			used := len(h.Objects)
			for _, id := range h.Objects {
				held[id] = true
				left[id]++
			}
			for _, c := range s.Copies {
				if c.Host == i {
					require.NotContains(t, h.Objects, c.Object)
					used++
				}
			}
			for _, c := range s.Spare {
				if c.Host == i {
					require.Contains(t, h.Objects, c.Object)
					used--
					left[c.Object]--
				}
			}
			require.LessOrEqual(t, used, h.MaxObjects)
		}
		for id := range held {
			require.True(t, left[id] > 0 || o.HasOrigin, "the last copy of %d", id)
		}
		require.True(t, slices.IsSortedFunc(s.Spare, func(a, b Copy) int { return cmp.Compare(a.Value, b.Value) }))
	}
	require.Greater(t, copies, 300)
}

func randomInput(r *rand.Rand) (objects []Object, hosts []Host) {
	for v := range 1 + r.IntN(30) {
		objects = append(objects, Object{ID: uint64(v * 3), Demand: 20 * math.Pow(r.Float64(), 4)})
	}
	for range 1 + r.IntN(6) {
		h := Host{MaxObjects: r.IntN(12), MaxConns: 1 + 40*r.Float64()}
		for _, v := range r.Perm(len(objects))[:min(len(objects), r.IntN(h.MaxObjects+1))] {
			h.Objects = append(h.Objects, objects[v].ID)
		}
		hosts = append(hosts, h)
	}
	return objects, hosts
}

func TestBadInput(t *testing.T) {
	one, host := []Object{{ID: 1, Demand: 1}}, Host{MaxObjects: 1, MaxConns: 1}
	tests := []struct {
		want    string
		objects []Object
		host    Host
		o       Options
	}{
		{"MaxCopies", one, host, Options{MaxCopies: -1}},
		{"MinValue", one, host, Options{MinValue: math.NaN()}},
		{"objects[0].Demand", []Object{{Demand: math.Inf(1)}}, host, Options{}},
		{"objects[0].Demand", []Object{{Demand: -1}}, host, Options{}},
		{"objects[1].ID", []Object{{ID: 4}, {ID: 4}}, host, Options{}},
		{"hosts[0].MaxObjects", one, Host{MaxConns: 1, Objects: []uint64{1}}, Options{}},
		{"hosts[0].MaxConns", one, Host{MaxObjects: 1, MaxConns: math.NaN()}, Options{}},
		{"hosts[0].MaxConns", one, Host{MaxObjects: 1, MaxConns: math.Inf(1)}, Options{}},
		{"hosts[0].MaxConns", one, Host{MaxObjects: 1}, Options{}},
		{"hosts[0].Objects: 2 is not", one, Host{MaxObjects: 1, MaxConns: 1, Objects: []uint64{2}}, Options{}},
		{"hosts[0].Objects: 1 appears twice", one, Host{MaxObjects: 2, MaxConns: 1, Objects: []uint64{1, 1}}, Options{}},
	}
	for _, tt := range tests {
		_, err := Plan(tt.objects, []Host{tt.host}, tt.o)
		require.ErrorContains(t, err, tt.want)
	}
	_, err := Plan([]Object{{Demand: math.MaxFloat32}}, []Host{{MaxConns: math.MaxFloat32}}, Options{})
	require.NoError(t, err, "the largest numbers")
}

func BenchmarkPlan(b *testing.B) {
	var objects []Object
	hosts := make([]Host, 20)
	for i := range hosts {
		hosts[i] = Host{MaxObjects: 1000, MaxConns: 500}
	}
	for v := range uint64(10_000) {
		objects = append(objects, Object{ID: v, Demand: 250 * math.Pow(float64(v+1), -0.8)})
		h := &hosts[v%20]
		h.Objects = append(h.Objects, v)
	}
	for b.Loop() {
		if _, err := Plan(objects, hosts, Options{}); err != nil {
			b.Fatal(err)
		}
	}
}
