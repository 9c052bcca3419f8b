package node

// This file has the node's control interface. Its names are exported for this module's own packages,
// and are not promised to other programs. Go has other ways to share them, but this one keeps static types.

import (
	"fmt"

	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/platform"
)

// A Control (not promised) has the methods of a node that only this module needs.
type Control = control

type control struct{ node *Node }

// Control (not promised) returns the methods that only this module's command needs.
func (n *Node) Control() Control { return Control{n} }

// Status returns the router's full status, which is zero while the host serves alone.
func (c control) Status() status.Status {
	if r, _ := c.node.running(); r != nil {
		return inspectedRouter{router: r, node: c.node}.Status()
	}
	return status.Status{}
}

// Router returns the running router, or nil while the host serves alone.
func (c control) Router() inspect.Router {
	if r, _ := c.node.running(); r != nil {
		return inspectedRouter{router: r, node: c.node}
	}
	return nil
}

// Inspector returns what serves the command's subcommands, the metrics and the page for this node.
func (c control) Inspector() *inspect.Inspector { return c.node.inspector }

// SetStandalone says that this program is only a router, as the command is, and that the servers are other programs.
// Close then does not count the UDP sockets of this process as servers that end. The status does not say that the
// router resets its connections at a stop (ResetsAtStop), since a server's deploy does not close the node.
func (c control) SetStandalone() { c.node.isStandalone.Store(true) }

// PauseTakeovers sets whether this host is kept from beginning takeovers, as in a dry run. Takeovers that it has begun
// go on. The setting also applies to the node's later routers.
func (c control) PauseTakeovers(arePaused bool) {
	n := c.node
	n.mu.Lock()
	defer n.mu.Unlock()
	n.takeoversPaused = arePaused
	if n.router != nil {
		n.router.pauseTakeovers(arePaused)
	}
}

// SetDrains replaces the drains of the host and of all its services.
func (c control) SetDrains(all status.Drains) {
	next := drains{host: drainOf(all.Drain), services: make(map[string]Drain)}
	for name, what := range all.Services {
		next.services[name] = drainOf(what)
	}
	c.node.changeDrains(func(d *drains) { *d = next })
}

// drainOf is the reverse of Drain.forStatus.
func drainOf(what status.Drain) (d Drain) {
	if what.NoNewFlows {
		d |= StopServing
	}
	if what.NoRedirects {
		d |= StopRedirecting
	}
	if what.MovesBoundClients {
		d |= MoveBoundClients
	}
	return d
}

// forStatus returns a drain in the terms of the status.
func (d Drain) forStatus() status.Drain {
	return status.Drain{
		NoNewFlows:        d&StopServing != 0,
		NoRedirects:       d&StopRedirecting != 0,
		MovesBoundClients: d&MoveBoundClients != 0,
	}
}

// StartOn (not promised) is [Start] on another machine than the one that runs this process.
func StartOn(m platform.Machine, cfg Config) (*Node, error) { return start(otherMachine{m}, cfg) }

// DescribeFixed (not promised) returns the values of the fields that [Node.Reconfigure] cannot change, as a text. If
// the texts of two configurations differ, the change needs a restart, unless the new one merely omits Addr. If they are
// equal, Reconfigure may still fail for another reason. The text has no secret.
func DescribeFixed(cfg Config) string {
	cfg, _ = cfg.withDefaults() // Start and Reconfigure report a mistake.
	var values []any
	for _, name := range listFixedFields() {
		values = append(values, cfg.fixedValue(name))
	}
	return fmt.Sprint(values)
}
