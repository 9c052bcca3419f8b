// Package inputfile reads the files that a router is given: its configuration, keys, certificates and saved state.
// Such a name may lead to a device or a pipe, and reading it must neither fill the memory nor block a reload for good.
package inputfile

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"syscall"
	"time"
)

// MaxSize is the limit for a file in bytes, or for each line if it is read by lines. A system's whole list of
// certificate authorities takes a tenth of it.
const MaxSize = 4 << 20

// maxWait is how long a pipe or a terminal may take to end.
const maxWait = 5 * time.Second

// Read returns a file's content. An error is an [*fs.PathError].
func Read(path string) (content []byte, _ error) {
	err := read(path, maxWait, func(file io.Reader) (err error) {
		content, err = io.ReadAll(io.LimitReader(file, MaxSize+1))
		if len(content) > MaxSize {
			return fmt.Errorf("it is larger than the limit of %d MiB", MaxSize>>20)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return content, nil
}

// ReadLines is Read for a file that is too large to be in memory at once. It calls use for each line, up to the first
// error. A line is valid only during that call.
func ReadLines(path string, use func(line []byte) error) error {
	return read(path, maxWait, func(file io.Reader) error {
		lines := bufio.NewScanner(file)
		lines.Buffer(nil, MaxSize)
		for lines.Scan() {
			if err := use(lines.Bytes()); err != nil {
				return err
			}
		}
		if errors.Is(lines.Err(), bufio.ErrTooLong) {
			return fmt.Errorf("a line is longer than the limit of %d MiB", MaxSize>>20)
		}
		return lines.Err()
	})
}

func read(path string, wait time.Duration, use func(io.Reader) error) error {
	// Without O_NONBLOCK, opening a named pipe would wait for a writer.
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK|syscall.O_NOCTTY, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	_ = f.SetReadDeadline(time.Now().Add(wait)) // It fails for a file that never blocks.
	file := bufio.NewReader(f)
	if _, err = file.Peek(1); err == io.EOF && info.Mode().Type() == fs.ModeNamedPipe {
		err = errors.New("it is a pipe to which nothing was written")
	} else if err == nil || err == io.EOF {
		err = use(file)
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		err = fmt.Errorf("it is a pipe or a device that has not ended within %v", wait)
	}
	if _, hasPath := errors.AsType[*fs.PathError](err); err == nil || hasPath {
		return err
	}
	return &fs.PathError{Op: "read", Path: path, Err: err}
}
