package realnet

import (
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/node"
)

// openNamed starts a node with the default ID, on a thread whose hostname is name.
func (h *host) openNamed(t *testing.T, cfg node.Config, name string) {
	t.Helper()
	cfg.ID = ""
	cfg.Logger = h.loggerFor(t, cfg)
	require.NoError(t, h.Do(func() (err error) {
		if err := unix.Unshare(unix.CLONE_NEWUTS); err != nil {
			return err
		}
		if err := unix.Sethostname([]byte(name)); err != nil {
			return err
		}
		h.node, err = startCommand(cfg)
		return err
	}))
	n := h.node
	h.stop = func() { require.NoError(t, n.Close()) }
	t.Cleanup(h.stop)
}

// Peers know a host's connections by its ID, which is its hostname by default.
func TestRenamedHostKeepsItsConnections(t *testing.T) {
	t.Parallel()
	for _, datapath := range []node.Datapath{node.BPF, node.Userspace} {
		t.Run(string(datapath), func(t *testing.T) {
			withControl(t, func(t *testing.T, fault bool) {
				w, a, b := newServingPair(t, false)
				a.open(t, a.role("b").config())
				r := b.pinnedRole(t, "")
				r.Datapath = datapath
				b.openNamed(t, r.config(), "b")
				w.await(t)
				lasting := a.redirect(t, "b")

				b.stop()
				name := "b"
				if fault {
					name = "renamed"
				}
				b.openNamed(t, r.config(), name)
				require.Equal(t, "b", b.node.Status().ID)
				w.await(t)
				require.NoError(t, a.redirect(t, "b").Close())
				require.NoError(t, lasting.echo())
			})
		})
	}
}
