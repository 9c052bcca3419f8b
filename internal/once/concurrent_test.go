//go:build race

package once

import (
	"testing"
	"time"

	"github.com/carom-dpr/carom/internal/pairwise"
)

func TestMemoryPairwise(t *testing.T) {
	var m Memory
	pairwise.Run(func() { m.New("a", time.Now()) })
}
