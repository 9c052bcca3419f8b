//go:build amd64 || arm64

package flowtable

import "unsafe"

// prefetch requests the 64-byte lines with these numbers, counted from base. It waits for
// none, unlike loads, of which a processor can have only a limited number in progress.
//
//go:noescape
func prefetch(base unsafe.Pointer, lines []uint32)
