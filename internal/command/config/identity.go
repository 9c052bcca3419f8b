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

// Identify returns the identity of the file that a name stands for now. After an error it has only the path.
func Identify(file string) (id FileIdentity, err error) {
	id.Path, _ = filepath.Abs(file) // without a working directory, the inode decides alone
	info, err := os.Stat(file)
	if err == nil {
		stat := info.Sys().(*syscall.Stat_t)
		id.Device = uint64(stat.Dev)
		id.Inode = stat.Ino
	}
	return id, err
}

// IsSame reports whether two identities are of one file. The inode reveals that behind a link or a container's mount,
// and the path if one of the processes cannot see the file.
func (id FileIdentity) IsSame(other FileIdentity) bool {
	sharesInode := id.Inode != 0 && id.Inode == other.Inode && id.Device == other.Device
	return id.Path == other.Path || sharesInode
}
