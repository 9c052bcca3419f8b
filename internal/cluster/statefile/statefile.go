// Package statefile writes the files that a router leaves for the next one. It replaces a file at once, and never
// through a symbolic link.
package statefile

import (
	"errors"
	"io"
	"io/fs"
	"os"
)

// Replace gives a file new content, or creates it. A reader sees either all of the old content or all of the new, and
// after an error the old content stays. The data is not synced to the disk. Calls for one path must not overlap.
//
// The router is privileged, and others may be able to write to the folder. So Replace never writes through a symbolic
// link: it replaces the link itself.
func Replace(path string, content []byte, perm fs.FileMode) error {
	return ReplaceInPieces(path, perm, func(file io.Writer) error {
		_, err := file.Write(content)
		return err
	})
}

// ReplaceInPieces is Replace for content that is too large to be in memory at once. It calls write once.
func ReplaceInPieces(path string, perm fs.FileMode, write func(io.Writer) error) error {
	next := path + ".new"
	_ = os.Remove(next) // A crash may have left it. If it stays, the next call fails, and says why.
	f, err := os.OpenFile(next, os.O_WRONLY|os.O_CREATE|os.O_EXCL, perm)
	if err != nil {
		return err
	}
	err = write(f)
	err = errors.Join(err, f.Close())
	if err == nil {
		err = os.Rename(next, path)
	}
	if err != nil {
		_ = os.Remove(next)
	}
	return err
}
