//go:build !linux

package rpc

import "time"

// measureCPU runs f and returns how long that took, which is the most processor time that it can
// have used.
func measureCPU(f func()) time.Duration {
	began := time.Now()
	f()
	return time.Since(began)
}
