package bpf

import "path/filepath"

// LeftoverCheckpoint returns what InheritedCheckpoint would, without a Datapath. It uses only cfg's Pin and Node.
func LeftoverCheckpoint(cfg Config) ([]byte, error) {
	dir, err := findPinDir(&cfg)
	if err != nil {
		return nil, err
	}
	return readCheckpoint(filepath.Join(dir, pinnedCheckpoint))
}
