// Package auth and those below it authenticate peers by a pre-shared key: they let a host prove to its peers that it has
// the cluster's key. They make the proofs for the tunnel's packets, and for TCP connections between hosts. Load reports
// carry one of their own; see package reports.
package auth
