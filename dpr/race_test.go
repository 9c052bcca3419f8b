//go:build race

package dpr_test

import "testing"

func skipUnderRaceDetector(t *testing.T) { t.Skip("sync.Pool allocates at random") }
