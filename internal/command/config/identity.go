package config

import (
	"os"
	"path/filepath"
	"syscall"
)

// A FileIdentity lets two processes find out whether they mean the same file. They may be of different releases, so the
// names in JSON must not change.
type FileIdentity struct {
	Path string `json:"path"` // absolute
	// Device and Inode are 0 if the file cannot be found.
	Device uint64 `json:"device"`
	Inode  uint64 `json:"inode"`
}

// Identify returns the identity of the file that a name stands for now.
func Identify(file string) (id FileIdentity) {
	id.Path, _ = filepath.Abs(file) // without a working directory, the inode decides alone
	if info, err := os.Stat(file); err == nil {
		stat := info.Sys().(*syscall.Stat_t)
		id.Device, id.Inode = uint64(stat.Dev), stat.Ino
	}
	return id
}

// IsSame reports whether two identities are of one file. The inode reveals that behind a link or a container's mount,
// and the path if one of the processes cannot see the file.
func (id FileIdentity) IsSame(other FileIdentity) bool {
	return id.Path == other.Path || id.Inode != 0 && id.Inode == other.Inode && id.Device == other.Device
}
