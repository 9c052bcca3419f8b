package bpf

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/cilium/ebpf"
)

// A BPF file system has no plain files, so the note is an array that no program uses. Its entries, joined, hold
// the note's length in network byte order, the note, and padding.
const (
	pinnedCheckpoint = "note"
	nextCheckpoint   = "next-note"
	checkpointHeader = 4
	// checkpointEntry is small, since the kernel needs that much memory in one piece to copy an entry.
	checkpointEntry = 4096
)

// checkpoints are the Notes of two states.
type checkpoints struct{ inherited, pinned []byte }

// InheritedCheckpoint returns the Note of the last state that an earlier process has applied with the same
// Config.Pin, or nil. Call it after [Datapath.Attach]. The caller must not change the result.
func (n *Datapath) InheritedCheckpoint() []byte {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.checkpoints.inherited
}

// restoreCheckpoint reads the note that an earlier process has left.
func (n *Datapath) restoreCheckpoint() error {
	if n.progs.pins == nil {
		return nil
	}
	checkpoint, err := readCheckpoint(filepath.Join(n.progs.pins.dir, pinnedCheckpoint))
	n.checkpoints = checkpoints{inherited: checkpoint, pinned: checkpoint}
	return wrap(ignore(err, fs.ErrNotExist), "read the last router's note")
}

// saveCheckpoint replaces the pinned note, unless it is the same. Whenever the process is killed, the old one
// or the new one is there, whole.
func (n *Datapath) saveCheckpoint(checkpoint []byte) error {
	pins := n.progs.pins
	if pins == nil || bytes.Equal(checkpoint, n.checkpoints.pinned) {
		return nil
	}
	next := filepath.Join(pins.dir, nextCheckpoint)
	err := ignore(os.Remove(next), fs.ErrNotExist)
	if err == nil {
		err = pinCheckpoint(next, checkpoint)
	}
	if err == nil {
		err = os.Rename(next, filepath.Join(pins.dir, pinnedCheckpoint))
	}
	if err == nil {
		n.checkpoints.pinned = checkpoint
	}
	return wrap(err, "pin the note for the next router")
}

func pinCheckpoint(path string, checkpoint []byte) error {
	entries := (checkpointHeader + len(checkpoint) + checkpointEntry - 1) / checkpointEntry
	padded := make([]byte, entries*checkpointEntry)
	binary.BigEndian.PutUint32(padded, uint32(len(checkpoint)))
	copy(padded[checkpointHeader:], checkpoint)
	spec := &ebpf.MapSpec{Name: pinnedCheckpoint, Type: ebpf.Array, KeySize: 4, ValueSize: checkpointEntry, MaxEntries: uint32(entries)}
	for entry := range slices.Chunk(padded, checkpointEntry) {
		spec.Contents = append(spec.Contents, ebpf.MapKV{Key: uint32(len(spec.Contents)), Value: entry})
	}
	m, err := ebpf.NewMap(spec)
	if err != nil {
		return err
	}
	return errors.Join(m.Pin(path), m.Close())
}

// readCheckpoint reads what pinCheckpoint has pinned. An empty note is nil.
func readCheckpoint(path string) ([]byte, error) {
	m, err := ebpf.LoadPinnedMap(path, nil)
	if err != nil {
		return nil, err
	}
	defer m.Close()
	var padded []byte
	for i := range m.MaxEntries() {
		entry, err := m.LookupBytes(i)
		if err != nil {
			return nil, err
		}
		padded = append(padded, entry...)
	}
	if len(padded) < checkpointHeader || uint64(binary.BigEndian.Uint32(padded)) > uint64(len(padded)-checkpointHeader) {
		return nil, fmt.Errorf("%s is not a note: delete it", path)
	}
	return append([]byte(nil), padded[checkpointHeader:][:binary.BigEndian.Uint32(padded)]...), nil
}
