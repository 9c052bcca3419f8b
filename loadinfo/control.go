package loadinfo

import "github.com/carom-dpr/carom/internal/reports"

// This file has what other packages of this module need of this one. Its declarations may change in any release.

// A Transport carries reports between hosts; package gossip makes one. Nil means that each host sends its reports
// directly to its peers, by UDP. Programs only pass a Transport on: its signature may change in any release.
type Transport func(reports.TransportConfig) (reports.Transport, error)
