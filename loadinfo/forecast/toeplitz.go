package forecast

import (
	"slices"

	"gonum.org/v1/gonum/dsp/fourier"
)

// A toeplitz multiplies by the covariance matrix of the grid in O(m log m). The matrix
// depends only on distances, so it is a corner of a circulant matrix, which the Fourier
// transform makes diagonal. The spectrum of a real vector is symmetric, so only its first half is kept.
type toeplitz struct {
	fft      *fourier.FFT
	values   []float64 // the eigenvalues, divided by the size of the circulant matrix
	padded   []float64
	spectrum []complex128
}

// newToeplitz makes the matrix for m points. covariance returns the covariance of two
// points by their distance in steps.
func newToeplitz(m int, covariance func(steps int) float64) *toeplitz {
	n := 2
	for n < 2*m-1 {
		n *= 2
	}
	t := &toeplitz{fft: fourier.NewFFT(n), values: make([]float64, n/2+1), padded: make([]float64, n)}
	for i := range t.values {
		t.padded[i] = covariance(i)
		t.padded[(n-i)%n] = t.padded[i]
	}
	t.spectrum = t.fft.Coefficients(nil, t.padded)
	for i, v := range t.spectrum {
		t.values[i] = real(v) / float64(n)
	}
	return t
}

// mul multiplies x by the matrix, in place.
func (t *toeplitz) mul(x []float64) {
	for i, v := range t.transform(x) {
		t.spectrum[i] = v * complex(t.values[i], 0)
	}
	copy(x, t.fft.Sequence(t.padded, t.spectrum))
}

// cross returns the product of two vectors' spectra. Its scalar product with the
// eigenvalues of a matrix K is x'Ky.
func (t *toeplitz) cross(x, y []float64) []float64 {
	first := slices.Clone(t.transform(x))
	out := make([]float64, len(t.values))
	for i, v := range t.transform(y) {
		out[i] = real(first[i])*real(v) + imag(first[i])*imag(v)
		if i > 0 && i < len(out)-1 {
			out[i] *= 2 // for its mirror image in the second half
		}
	}
	return out
}

// transform returns the spectrum of x, which is valid until the next call.
func (t *toeplitz) transform(x []float64) []complex128 {
	n := copy(t.padded, x)
	clear(t.padded[n:])
	return t.fft.Coefficients(t.spectrum, t.padded)
}
