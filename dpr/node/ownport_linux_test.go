package node_test

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// A user who binds the tunnel and report ports first cannot keep the node from using them.
func TestUserBindsPorts(t *testing.T) {
	t.Parallel()
	eachFamily(t, func(t *testing.T, v6 bool) {
		w := newWorld(t, v6, "a", "b")
		for name, h := range w.hosts {
			for _, port := range []uint16{6080, 6082} {
				free, err := h.Usurp(port)
				require.NoError(t, err)
				defer free()
			}
			h.serve(t, port)
			h.open(t, h.role(map[string]string{"a": "b"}[name]).config())
		}
		w.await(t)
		eventually(t, "a hands over to b", func() bool { return mustDial(t, w.client, w.hosts["a"].at(port)).served == "b" })
	})
}
