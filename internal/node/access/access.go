// Package access lets this module do more with a node than the public API allows. The command, admin, nodetest and the rigs use
// it. It gets into package node through package hook.
package access

import (
	"net/netip"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/node/hook"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/node/supervisor"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/platform/native"
)

var inside = hook.Node.(hook.Funcs[node.Config, node.Node])

// Start is node.Start on any machine.
func Start(m platform.Machine, cfg node.Config) (*node.Node, error) {
	return inside.Start(m, cfg, Source(cfg), status.Drains{})
}

// A Command is the configuration of the carom command's node, or of a rig that stands for the command.
type Command struct {
	node.Config
	spec.CommandSettings
	Drains status.Drains // those that the last router has left
}

// Start starts the command's node on a machine.
func (c Command) Start(m platform.Machine) (*node.Node, error) {
	return inside.Start(m, c.Config, c.Source(), c.Drains)
}

// Source returns the function that resolves and validates the command's configuration.
func (c Command) Source() spec.Source {
	c.NoSocket = true // The command opens its own.
	source := Source(c.Config)
	return func(old *spec.Spec) (*spec.Spec, error) {
		sp, err := source(old)
		if err != nil {
			return nil, err
		}
		sp.IsCommand = true
		sp.CommandSettings = c.CommandSettings
		if old == nil {
			return sp, nil
		}
		return sp, sp.ValidateChange(old) // The first comparison has seen only the old CommandSettings.
	}
}

// DescribeFixed is spec.Spec.DescribeFixed for the command.
func (c Command) DescribeFixed() string {
	sp := Draft(c.Config)
	sp.CommandSettings = c.CommandSettings
	return sp.DescribeFixed()
}

// Supervisor returns what does the work of a node.
func Supervisor(n *node.Node) *supervisor.Supervisor { return inside.Supervisor(n) }

// Inspector returns what serves the subcommands, the metrics and the page of a node.
func Inspector(n *node.Node) *inspect.Inspector { return Supervisor(n).Inspector() }

// Source returns the function that resolves and validates a configuration, as node.Start and Node.Reconfigure do.
func Source(cfg node.Config) spec.Source { return inside.Source(cfg) }

// Draft returns a configuration with its defaults filled in, even if it is invalid or incomplete. No router may follow the result.
func Draft(cfg node.Config) *spec.Spec { return inside.Draft(cfg) }

// Check returns the error that node.Start would return with RequireRouter; native.Check has the details.
func Check(cfg node.Config, replaced []netip.AddrPort) error {
	cfg.RequireRouter = true
	sp, err := Source(cfg)(nil)
	if err != nil {
		return err
	}
	return native.Check(sp, replaced)
}
