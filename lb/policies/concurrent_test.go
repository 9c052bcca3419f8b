//go:build race

package policies

import (
	"testing"

	"github.com/carom-dpr/carom/internal/pairwise"
)

// Services may share a policy.
func TestBuildPairwise(t *testing.T) {
	for _, p := range every() {
		pairwise.Run(func() { p.Build(saying(table(0, 1, 2))) }, func() { p.Build(saying(table(0, 100, 200, 300))) })
	}
}
