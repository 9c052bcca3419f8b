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

	"github.com/carom-dpr/carom/internal/datapath"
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

// checkpoints are the last router's, and the one that is pinned now.
type checkpoints struct{ inherited, pinned []byte }

// HasInheritedFlows implements datapath.Datapath. Whoever has pinned flows has pinned a checkpoint, too.
func (dp *Datapath) HasInheritedFlows() bool { return dp.InheritedCheckpoint() != nil }

// InheritedCheckpoint returns the Checkpoint of the last state that an earlier process has applied with the same
// Config.Pin, or nil. Call it after [Datapath.Attach]. The caller must not change the result.
func (dp *Datapath) InheritedCheckpoint() []byte {
	dp.mu.Lock()
	defer dp.mu.Unlock()
	return dp.checkpoints.inherited
}

// restoreCheckpoint reads the checkpoint that an earlier process has left.
func (dp *Datapath) restoreCheckpoint() error {
	if dp.progs.pins == nil {
		return nil
	}
	checkpoint, err := readCheckpoint(filepath.Join(dp.progs.pins.dir, pinnedCheckpoint))
	dp.checkpoints = checkpoints{inherited: checkpoint, pinned: checkpoint}
	// Only the first Apply tells whether the checkpoint is still needed. A start that fails earlier must leave it.
	dp.state.KeepsCheckpoint = checkpoint != nil
	return wrap(syserr.Ignore(err, fs.ErrNotExist), "read the last router's checkpoint")
}

// setFirstEndpoints captures the configured services, and the former ones of the inherited checkpoint if there is room.
func (dp *Datapath) setFirstEndpoints() error {
	if dp.cfg.WithFormer != nil {
		all := datapath.State{Services: dp.cfg.WithFormer(dp.checkpoints.inherited)}
		if dp.progs.checkRoom(&all) == nil {
			dp.state.Services = all.Services
		}
	}
	return dp.setEndpoints(dp.state.Services, dp.state.Holds)
}

// saveCheckpoint replaces the pinned checkpoint, unless it is the same. Whenever the process is killed, the old one
// or the new one is there, whole.
func (dp *Datapath) saveCheckpoint(checkpoint []byte) error {
	pins := dp.progs.pins
	if pins == nil || bytes.Equal(checkpoint, dp.checkpoints.pinned) {
		return nil
	}
	next := filepath.Join(pins.dir, nextCheckpoint)
	err := syserr.Ignore(os.Remove(next), fs.ErrNotExist)
	if err == nil {
		err = pinCheckpoint(next, checkpoint)
	}
	if err == nil {
		err = os.Rename(next, filepath.Join(pins.dir, pinnedCheckpoint))
	}
	if err == nil {
		dp.checkpoints.pinned = checkpoint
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
