package forecast

import (
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"gonum.org/v1/gonum/mat"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// The reference is a Gaussian process without a grid, in O(n³).
func TestExact(t *testing.T) {
	t.Parallel()
	const span = 28.
	n := skip.Size(500, 2000)
	m := &Model{kernel: webKernel(), variances: []float64{0.2, 0.3, 0.2, 0.05, 0.1, 0.2, 0.09}}
	s, err := NewSeries(monday, 10*time.Minute, span*144)
	require.NoError(t, err)
	rng := rand.New(rand.NewPCG(1, 3))
	x, y := make([]float64, n), mat.NewVecDense(n, nil)
	for i := range x {
		x[i] = rng.Float64() * span
		y.SetVec(i, 5+math.Sin(2*math.Pi*x[i])+0.3*math.Cos(2*math.Pi*x[i]/7)+0.3*rng.NormFloat64())
		require.NoError(t, s.Add(monday.Add(time.Duration(x[i]*float64(day))), y.AtVec(i)))
	}
	f := &Forecast{axis: s.axis, model: m, end: s.end}
	f.regress(newRegression(s.cells))

	k := mat.NewSymDense(n, nil)
	for i := range n {
		for j := range i {
			k.SetSym(i, j, m.covariance(x[i]-x[j]))
		}
		k.SetSym(i, i, m.covariance(0)+m.noise())
	}
	var exact mat.Cholesky
	require.True(t, exact.Factorize(k))
	var weights, explained mat.VecDense
	require.NoError(t, exact.SolveVecTo(&weights, y))
	var worstMean, worstDeviation float64
	for cell := s.end; cell < s.end+144; cell += 2 {
		c := mat.NewVecDense(n, nil)
		for i := range x {
			c.SetVec(i, m.covariance(x[i]-s.days(float64(cell)+0.5)))
		}
		require.NoError(t, exact.SolveVecTo(&explained, c))
		mean, deviation := f.process(cell)
		worstMean = max(worstMean, math.Abs(mean-mat.Dot(c, &weights)))
		worstDeviation = max(worstDeviation, math.Abs(deviation-math.Sqrt(m.covariance(0)+m.noise()-mat.Dot(c, &explained))))
	}
	signal := math.Sqrt((1 + 0.3*0.3) / 2)
	t.Logf("of the signal's deviation: mean off by %.1e, deviation by %.1e", worstMean/signal, worstDeviation/signal)
	require.Less(t, worstMean/signal, 2e-3)
	require.Less(t, worstDeviation/signal, 3e-2)
}
