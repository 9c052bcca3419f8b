// Package clsact is the client for an interface's clsact qdisc, and for the BPF filters on its two hooks.
//
// Other programs use the same qdisc, and filters outlive their process. So a user of this package recognizes its own
// filters, and notes in them whether it has created the qdisc. Whoever removes the last filter then removes the qdisc, too.
//
// The package is empty on systems other than Linux.
package clsact
