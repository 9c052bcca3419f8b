// Package auth and those below it turn the cluster's key into proofs that a host has it: for the tunnel's packets, and
// for TCP connections between hosts. Load reports carry a proof of their own; see package reports.
package auth
