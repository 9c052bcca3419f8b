package forecast

import (
	"math"
	"math/cmplx"
	"slices"
)

// A toeplitz multiplies by the covariance matrix of the grid in O(m log m). The matrix
// depends only on distances, so it is a corner of a circulant matrix, which the Fourier
// transform makes diagonal.
type toeplitz struct {
	roots  []complex128 // of unity
	values []float64    // the eigenvalues divided by their number, in the order in which forward leaves them
	buf    []complex128
}

// newToeplitz makes the matrix for m points. covariance returns the covariance of two
// points by their distance in steps.
func newToeplitz(m int, covariance func(steps int) float64) *toeplitz {
	n := 2
	for n < 2*m-1 {
		n *= 2
	}
	t := &toeplitz{roots: make([]complex128, n/2), values: make([]float64, n), buf: make([]complex128, n)}
	for i := range t.roots {
		t.roots[i] = cmplx.Rect(1, -2*math.Pi*float64(i)/float64(n))
	}
	for i := range n/2 + 1 {
		t.buf[i] = complex(covariance(i), 0)
		t.buf[(n-i)%n] = t.buf[i]
	}
	t.forward()
	for i, v := range t.buf {
		t.values[i] = real(v) / float64(n)
	}
	return t
}

// mul multiplies x by the matrix, in place.
func (t *toeplitz) mul(x []float64) {
	t.load(x)
	t.forward()
	for i, v := range t.values {
		t.buf[i] *= complex(v, 0)
	}
	t.inverse()
	for i := range x {
		x[i] = real(t.buf[i])
	}
}

// cross returns the product of two vectors' spectra. Its scalar product with the
// eigenvalues of a matrix K is x'Ky.
func (t *toeplitz) cross(x, y []float64) []float64 {
	t.load(x)
	t.forward()
	first := slices.Clone(t.buf)
	t.load(y)
	t.forward()
	out := make([]float64, len(first))
	for i, v := range t.buf {
		out[i] = real(first[i])*real(v) + imag(first[i])*imag(v)
	}
	return out
}

func (t *toeplitz) load(x []float64) {
	for i, v := range x {
		t.buf[i] = complex(v, 0)
	}
	clear(t.buf[len(x):])
}

// forward transforms buf and leaves it in bit-reversed order, which inverse expects.
func (t *toeplitz) forward() {
	n := len(t.buf)
	for size := n; size > 1; size /= 2 {
		for from := 0; from < n; from += size {
			low, high := t.buf[from:from+size/2], t.buf[from+size/2:from+size]
			for i, a := range low {
				b := high[i]
				low[i], high[i] = a+b, (a-b)*t.roots[i*(n/size)]
			}
		}
	}
}

func (t *toeplitz) inverse() {
	n := len(t.buf)
	for size := 2; size <= n; size *= 2 {
		for from := 0; from < n; from += size {
			low, high := t.buf[from:from+size/2], t.buf[from+size/2:from+size]
			for i, a := range low {
				b := high[i] * cmplx.Conj(t.roots[i*(n/size)])
				low[i], high[i] = a+b, a-b
			}
		}
	}
}
