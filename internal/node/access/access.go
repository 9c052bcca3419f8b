// Package access lets this module do more with a node than the public API allows. The command, admin, nodetest and the rigs use
// it. It gets into package node through package hook.
package access

import (
	"net/netip"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/node/hook"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/node/supervisor"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/platform/native"
)

var inside = hook.Node.(hook.Funcs[node.Config, node.Node])

// Start is node.Start on any machine, and with the options that no Config has.
func Start(m platform.Machine, cfg node.Config, options supervisor.Options) (*node.Node, error) {
	return inside.Start(m, cfg, options)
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
