//go:build !race

package dpr_test

import "testing"

func skipUnderRaceDetector(*testing.T) {}
