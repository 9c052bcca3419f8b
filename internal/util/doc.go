// Package util and those below it are small helpers that several folders share. None of them knows what a packet, a
// flow or a peer is.
package util
