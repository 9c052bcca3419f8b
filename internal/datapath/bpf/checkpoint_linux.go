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

	"github.com/carom-dpr/carom/internal/linux/syserr"
)

// A BPF file system has no plain files, so the checkpoint is an array that no program uses. Its entries, joined,
// hold the checkpoint's length in network byte order, the checkpoint, and padding. Other releases read it, so this
// layout must not change.
const (
	pinnedCheckpoint = "checkpoint"
	nextCheckpoint   = "next-checkpoint"
	checkpointHeader = 4
	// checkpointEntry is small, since the kernel needs that much memory in one piece to copy an entry.
	checkpointEntry = 4096
)

// HasInheritedFlows implements datapath.Datapath. Whoever has pinned flows has pinned a checkpoint, too.
func (dp *Datapath) HasInheritedFlows() bool { return dp.InheritedCheckpoint() != nil }

// InheritedCheckpoint returns the Checkpoint of the last state that an earlier process has applied with the same
// Config.Pin, or nil. Call it after [Datapath.Attach]. The caller must not change the result.
func (dp *Datapath) InheritedCheckpoint() []byte {
	dp.mu.Lock()
	defer dp.mu.Unlock()
	if dp.progs.pins == nil {
		return nil
	}
	return dp.progs.pins.inheritedCheckpoint
}

// LeftoverCheckpoint returns what InheritedCheckpoint would, without a Datapath. It uses only cfg's Pin and Node.
func LeftoverCheckpoint(cfg Config) ([]byte, error) {
	dir, err := findPinDir(&cfg)
	if err != nil {
		return nil, err
	}
	return readCheckpoint(filepath.Join(dir, pinnedCheckpoint))
}

// inheritCheckpoint reads the checkpoint that an earlier process has left.
func (p *pins) inheritCheckpoint() ([]byte, error) {
	if p == nil {
		return nil, nil
	}
	checkpoint, err := readCheckpoint(filepath.Join(p.dir, pinnedCheckpoint))
	p.inheritedCheckpoint = checkpoint
	p.currentCheckpoint = checkpoint
	return checkpoint, wrap(syserr.Ignore(err, fs.ErrNotExist), "read the last router's checkpoint")
}

// saveCheckpoint replaces the pinned checkpoint, unless it is the same. Whenever the process is killed, the old one
// or the new one is there, whole.
func (p *pins) saveCheckpoint(checkpoint []byte) error {
	if p == nil || bytes.Equal(checkpoint, p.currentCheckpoint) {
		return nil
	}
	next := filepath.Join(p.dir, nextCheckpoint)
	err := syserr.Ignore(os.Remove(next), fs.ErrNotExist)
	if err == nil {
		err = pinCheckpoint(next, checkpoint)
	}
	if err == nil {
		err = os.Rename(next, filepath.Join(p.dir, pinnedCheckpoint))
	}
	if err == nil {
		p.currentCheckpoint = checkpoint
	}
	return wrap(err, "pin the checkpoint for the next router")
}

func pinCheckpoint(path string, checkpoint []byte) error {
	entries := (checkpointHeader + len(checkpoint) + checkpointEntry - 1) / checkpointEntry
	padded := make([]byte, entries*checkpointEntry)
	binary.BigEndian.PutUint32(padded, uint32(len(checkpoint)))
	copy(padded[checkpointHeader:], checkpoint)
	spec := &ebpf.MapSpec{
		Name:       pinnedCheckpoint,
		Type:       ebpf.Array,
		KeySize:    4,
		ValueSize:  checkpointEntry,
		MaxEntries: uint32(entries),
	}
	for entry := range slices.Chunk(padded, checkpointEntry) {
		spec.Contents = append(spec.Contents, ebpf.MapKV{Key: uint32(len(spec.Contents)), Value: entry})
	}
	m, err := ebpf.NewMap(spec)
	if err != nil {
		return err
	}
	return errors.Join(m.Pin(path), m.Close())
}

// readCheckpoint reads what pinCheckpoint has pinned. An empty checkpoint is nil.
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
	if len(padded) >= checkpointHeader {
		length := binary.BigEndian.Uint32(padded)
		rest := padded[checkpointHeader:]
		if uint64(length) <= uint64(len(rest)) {
			return append([]byte(nil), rest[:length]...), nil
		}
	}
	return nil, fmt.Errorf("%s is not a checkpoint: delete it", path)
}
