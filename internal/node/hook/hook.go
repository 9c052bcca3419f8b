// Package hook is where package node leaves the unexported functions that the rest of this module needs. Only package access
// reads them, and offers them with their types.
package hook

import (
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/node/supervisor"
	"github.com/carom-dpr/carom/internal/platform"
)

// Node is a Funcs[node.Config, node.Node]. Package node sets it when it is initialized. This package cannot name these types,
// since node imports it.
var Node any

// Funcs are functions of package node. Package access explains them.
type Funcs[Config, Node any] struct {
	Start      func(platform.Machine, Config, spec.Source, status.Drains) (*Node, error)
	Supervisor func(*Node) *supervisor.Supervisor
	Source     func(Config) spec.Source
	Draft      func(Config) *spec.Spec
}
