package main

import (
	"fmt"
	"os"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

// openSharedCount returns a counter that all processes share which open the same file. By it a router reads the requests
// in flight of a server in another process, as cheaply as a program that embeds the router. It lasts as long as the process.
func openSharedCount(path string) (*atomic.Int32, error) {
	const size = 4
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	if err := f.Truncate(size); err != nil {
		return nil, err
	}
	memory, err := unix.Mmap(int(f.Fd()), 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("mapping %s: %w", path, err)
	}
	return (*atomic.Int32)(unsafe.Pointer(&memory[0])), nil
}
