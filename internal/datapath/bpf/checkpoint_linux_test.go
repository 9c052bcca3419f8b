package bpf

import (
	"crypto/rand"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/lab/relayout"
)

func (n *testDatapath) setNote(note []byte) error {
	return n.change(func(s *datapath.State) { s.Checkpoint = note })
}

func TestNoteReachesTheNextRouter(t *testing.T) {
	r := newRig(t)
	r.config.Pin, r.config.KeepPinned = pinFolder(t), true
	require.Nil(t, r.start().InheritedCheckpoint())
	for _, size := range []int{1, noteEntry - noteHeader, noteEntry - noteHeader + 1, 1 << 20} {
		note, inherited := make([]byte, size), r.InheritedCheckpoint()
		rand.Read(note)
		require.NoError(t, r.setNote([]byte("an earlier one")))
		require.NoError(t, pinNote(filepath.Join(r.progs.pins.dir, nextNote), []byte("of a router that was killed")))
		require.NoError(t, r.setNote(note))
		require.Equal(t, inherited, r.InheritedCheckpoint())
		require.Equal(t, note, r.start().InheritedCheckpoint())
	}
	require.NoError(t, r.setNote(nil))
	require.Nil(t, r.start().InheritedCheckpoint())

	require.NoError(t, r.setNote([]byte("for another version")))
	require.NoError(t, r.Close())
	require.NoError(t, relayout.Relayout(r.config.Pin))
	r.config.KeepPinned = false
	require.Equal(t, "for another version", string(r.start().InheritedCheckpoint()))
	require.NoError(t, r.Close())
	require.NoDirExists(t, r.config.Pin, "a note alone is no reason to stay")
}
