package choices

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/util/hashing"
)

// A client chooses its ISNs, but not its Conn.
func TestISNsMakeNoLongChain(t *testing.T) {
	c := NewLog()
	c.SetLogged([]string{"web"})
	made := control.Choice{Conn: 7}
	for i := range uint32(1000) {
		made.ISN = i << 17
		c.Note(&made)
	}
	for _, n := range c.heads {
		links := 0
		for ; n != 0; n = c.at(n).older {
			links++
		}
		require.Less(t, links, 8)
	}
}

func TestSearchIsBounded(t *testing.T) {
	c := NewLog()
	colliding := func(i int) *control.Choice { return &control.Choice{Conn: -uint64(i) * hashing.Gamma, ISN: uint32(i)} }
	for i := range 100 {
		require.Same(t, c.head(colliding(0)), c.head(colliding(i)))
		c.Note(colliding(i))
	}
	links := 0
	for i := range 100 {
		if e, _ := c.find(colliding(i)); e != nil {
			links++
		}
	}
	require.Equal(t, 16, links)
}
