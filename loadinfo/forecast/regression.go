package forecast

import (
	"math"
	"slices"
)

// cubicWeights has the weights of cubic convolution (Keys, 1981): at the place x in a cell, point a
// of the four around it has the weight cubicWeights[a][0] + cubicWeights[a][1]x + ...
var cubicWeights = [4][4]float64{{0, -0.5, 1, -0.5}, {1, 0, -2.5, 1.5}, {0, 0.5, 2, -1.5}, {0, 0, -0.5, 0.5}}

// A regression is a Gaussian process that is interpolated from a grid: observations y = W f
// + noise, where f is the process at the grid's points. With W'W = LL', all computations
// use the matrix M = L'KL + noise, whatever the number of observations.
type regression struct {
	n, yy float64      // the number of observations, and y'y
	low   [4][]float64 // L: low[k][i] is in row i, k places left of the diagonal
	b     []float64    // L⁻¹W'y
	k     *toeplitz    // K, the covariances of the grid's points
	noise float64      // the variance of the noise
}

// newRegression makes a regression from cells, the first of which is between the grid's
// points 1 and 2.
func newRegression(cells []cell) *regression {
	r := new(regression)
	for k := range r.low {
		r.low[k] = make([]float64, len(cells)+3)
	}
	r.b = make([]float64, len(cells)+3)
	for i := range cells {
		c := &cells[i]
		r.n += c.count()
		r.yy += c.yy
		// Add the cell to W'y and W'W. a and b run over the four points around it, k and l over the powers of x.
		for a := range 4 {
			for k, w := range cubicWeights[a] {
				r.b[i+a] += w * c.xy[k]
				for b := range a + 1 {
					for l, v := range cubicWeights[b] {
						r.low[a-b][i+a] += w * v * c.x[k+l]
					}
				}
			}
		}
	}
	r.factorize()
	return r
}

// factorize turns W'W into L, by Cholesky's method, and W'y into L⁻¹W'y. Without observations in some cells W'W is
// singular. Adding a tiny amount everywhere makes it invertible, and changes nothing.
func (r *regression) factorize() {
	jitter := 1e-9 * (r.n/float64(len(r.b)) + 1e-3)
	for i := range r.b {
		r.low[0][i] += jitter
		for k := min(i, 3); k >= 0; k-- {
			for p := k + 1; p <= min(i, 3); p++ {
				r.low[k][i] -= r.low[p][i] * r.low[p-k][i-k]
			}
			if k > 0 {
				r.low[k][i] /= r.low[0][i-k]
				r.b[i] -= r.low[k][i] * r.b[i-k]
			}
		}
		r.low[0][i] = math.Sqrt(max(r.low[0][i], jitter/1e3))
		r.b[i] /= r.low[0][i]
	}
}

// mulLower stores Lx in x.
func (r *regression) mulLower(x []float64) {
	for i := len(x) - 1; i >= 0; i-- {
		x[i] *= r.low[0][i]
		for k := 1; k <= min(i, 3); k++ {
			x[i] += r.low[k][i] * x[i-k]
		}
	}
}

// mulUpper stores L'x in x.
func (r *regression) mulUpper(x []float64) {
	for i := range x {
		x[i] *= r.low[0][i]
		for k := 1; k <= min(len(x)-1-i, 3); k++ {
			x[i] += r.low[k][i+k] * x[i+k]
		}
	}
}

// mul stores Mx in dst.
func (r *regression) mul(dst, x []float64) {
	copy(dst, x)
	r.mulLower(dst)
	r.k.mul(dst)
	r.mulUpper(dst)
	add(dst, r.noise, x)
}

// set sets the spectra of the process's parts, and the variances of the parts and of the
// noise.
func (r *regression) set(parts [][]float64, variances []float64) {
	if r.k == nil {
		r.k = newToeplitz(len(r.b), func(int) float64 { return 0 })
	}
	clear(r.k.values)
	for i, p := range parts {
		add(r.k.values, variances[i], p)
	}
	r.noise = variances[len(parts)]
}

// shares returns x'L'KLy for the K of each part, and x'y for the noise.
func (r *regression) shares(parts [][]float64, x, y []float64) (shares []float64) {
	u, v := slices.Clone(x), slices.Clone(y)
	r.mulLower(u)
	r.mulLower(v)
	spectrum := r.k.cross(u, v)
	for _, p := range parts {
		shares = append(shares, dot(p, spectrum))
	}
	return append(shares, dot(x, y))
}

// solve improves x by conjugate gradients, until Mx is b to within the tolerance.
func (r *regression) solve(x, b []float64, tolerance float64) {
	const maxSteps = 1000
	product := make([]float64, len(b))
	r.mul(product, x)
	residual := slices.Clone(b)
	add(residual, -1, product)
	direction := slices.Clone(residual)
	squaredError := dot(residual, residual)
	goal := dot(b, b) * tolerance * tolerance
	for step := 0; squaredError > goal && step < maxSteps; step++ {
		r.mul(product, direction)
		stride := squaredError / dot(direction, product)
		add(x, stride, direction)
		add(residual, -stride, product)
		next := dot(residual, residual)
		scaleBy(direction, next/squaredError)
		add(direction, 1, residual)
		squaredError = next
	}
}

// lanczos returns an orthonormal basis that begins with q, and the diagonals of M in it.
func (r *regression) lanczos(q []float64, steps int) (basis [][]float64, diag, off []float64) {
	scaleBy(q, 1/math.Sqrt(dot(q, q)))
	for len(basis) < steps {
		basis = append(basis, q)
		w := make([]float64, len(q))
		r.mul(w, q)
		diag = append(diag, dot(w, q))
		for range 2 { // once is not enough to stay orthogonal
			for _, p := range basis {
				add(w, -dot(w, p), p)
			}
		}
		norm := math.Sqrt(dot(w, w))
		if norm < 1e-9*diag[0] {
			break
		}
		off = append(off, norm)
		scaleBy(w, 1/norm)
		q = w
	}
	return basis, diag, off
}

func dot(a, b []float64) (sum float64) {
	for i, x := range a {
		sum += x * b[i]
	}
	return sum
}

// add adds f times x to dst.
func add(dst []float64, f float64, x []float64) {
	for i, v := range x {
		dst[i] += f * v
	}
}

func scaleBy(x []float64, f float64) {
	for i := range x {
		x[i] *= f
	}
}
