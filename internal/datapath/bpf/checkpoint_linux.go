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
	pinnedNote = "note"
	nextNote   = "next-note"
	noteHeader = 4
	// noteEntry is small, since the kernel needs that much memory in one piece to copy an entry.
	noteEntry = 4096
)

// notes are the Notes of two states.
type notes struct{ inherited, pinned []byte }

// InheritedCheckpoint returns the Note of the last state that an earlier process has applied with the same
// Config.Pin, or nil. Call it after [Datapath.Attach]. The caller must not change the result.
func (n *Datapath) InheritedCheckpoint() []byte {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.notes.inherited
}

// restoreNote reads the note that an earlier process has left.
func (n *Datapath) restoreNote() error {
	if n.progs.pins == nil {
		return nil
	}
	note, err := readNote(filepath.Join(n.progs.pins.dir, pinnedNote))
	n.notes = notes{inherited: note, pinned: note}
	return wrap(ignore(err, fs.ErrNotExist), "read the last router's note")
}

// saveNote replaces the pinned note, unless it is the same. Whenever the process is killed, the old one
// or the new one is there, whole.
func (n *Datapath) saveNote(note []byte) error {
	pins := n.progs.pins
	if pins == nil || bytes.Equal(note, n.notes.pinned) {
		return nil
	}
	next := filepath.Join(pins.dir, nextNote)
	err := ignore(os.Remove(next), fs.ErrNotExist)
	if err == nil {
		err = pinNote(next, note)
	}
	if err == nil {
		err = os.Rename(next, filepath.Join(pins.dir, pinnedNote))
	}
	if err == nil {
		n.notes.pinned = note
	}
	return wrap(err, "pin the note for the next router")
}

func pinNote(path string, note []byte) error {
	entries := (noteHeader + len(note) + noteEntry - 1) / noteEntry
	padded := make([]byte, entries*noteEntry)
	binary.BigEndian.PutUint32(padded, uint32(len(note)))
	copy(padded[noteHeader:], note)
	spec := &ebpf.MapSpec{Name: pinnedNote, Type: ebpf.Array, KeySize: 4, ValueSize: noteEntry, MaxEntries: uint32(entries)}
	for entry := range slices.Chunk(padded, noteEntry) {
		spec.Contents = append(spec.Contents, ebpf.MapKV{Key: uint32(len(spec.Contents)), Value: entry})
	}
	m, err := ebpf.NewMap(spec)
	if err != nil {
		return err
	}
	return errors.Join(m.Pin(path), m.Close())
}

// readNote reads what pinNote has pinned. An empty note is nil.
func readNote(path string) ([]byte, error) {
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
	if len(padded) < noteHeader || uint64(binary.BigEndian.Uint32(padded)) > uint64(len(padded)-noteHeader) {
		return nil, fmt.Errorf("%s is not a note: delete it", path)
	}
	return append([]byte(nil), padded[noteHeader:][:binary.BigEndian.Uint32(padded)]...), nil
}
