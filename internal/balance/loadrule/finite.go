package loadrule

import "math"

// Finite cleans a number that a program supplies. A NaN or an infinity would spoil each sum and comparison that it
// enters, and never fade from a moving average.
//
// It returns 0 for NaN. It limits any other number to the range of a float32, so that sums of float64 stay finite.
func Finite[F float32 | float64](x F) F {
	if math.IsNaN(float64(x)) {
		return 0
	}
	return min(max(x, -math.MaxFloat32), math.MaxFloat32)
}

// Share returns the used share of a resource as a report can carry it: from 0 to 1, or -1 if it is unknown. NaN and
// negative numbers mean unknown.
func Share(x float32) float32 {
	if !(x >= 0) { // NaN too
		return -1
	}
	return min(x, 1)
}
