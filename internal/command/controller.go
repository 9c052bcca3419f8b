package command

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"

	"github.com/carom-dpr/carom/dpr/node"
)

// A Controller supplies a router's ID, address, services and peers, and its keys unless the file has some. The
// file has the other settings. It is read only once, so that no mistake in it can hold up the controller's changes.
type Controller interface {
	// Start gets the file's settings and the logger, and blocks until it can return the first configuration.
	// ctx is done when the router has ended.
	Start(ctx context.Context, base node.Config) (node.Config, error)
	// Steer runs beside the node until ctx is done. An error ends the router. In place of the node's Reconfigure it
	// calls reconfigure, which also lets the subcommands and metrics see the services' decisions.
	Steer(ctx context.Context, n *node.Node, reconfigure func(node.Config) error) error
}

// controlledFields are the fields of the file that a Controller supplies, or that could conflict with those.
var controlledFields = []string{"id", "addr", "services", "weight", "peers", "transport", "dns"}

// serveControlled is serve for a router that a controller configures.
func serveControlled(ctx context.Context, config string, open opener, controller Controller, log *slog.Logger) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s, err := readBaseSettings(config)
	if err != nil {
		return fmt.Errorf("%w:\n%w", errSettings, err)
	}
	s.Logger = log
	first, err := controller.Start(ctx, s.Config)
	if ctx.Err() != nil {
		return nil
	}
	if err != nil {
		return err
	}
	s = s.with(first)
	if err := s.validate(); err != nil {
		return fmt.Errorf("%w:\n%w", errSettings, err)
	}
	r, err := s.openRouter(open, log)
	if err != nil {
		return err
	}
	return r.run(ctx, nil, func(ctx context.Context) error { return controller.Steer(ctx, r.node, r.reconfigure) })
}

// checkControlled is the command check for a router that a controller configures. It leaves out the host, since
// that would need the address and the services.
func checkControlled(config string, out io.Writer) error {
	if _, err := readBaseSettings(config); err != nil {
		return fmt.Errorf("%w:\n%w", errSettings, err)
	}
	_, err := fmt.Fprintf(out, "%s has no mistake by itself. The router checks the rest when it starts; \"carom doctor\" checks the hosts.\n", config)
	return err
}

// readBaseSettings reads a file that a controller is to complete.
func readBaseSettings(file string) (*settings, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("%w: name a readable file with --config", err)
	}
	s := newSettings(file)
	s.controlled = true
	if top := s.doc.parse(text); top != nil {
		for _, name := range controlledFields {
			if n := top.fields[name]; n != nil {
				s.doc.fail(n, name, "this program does not take that from the file: remove it")
			}
		}
		top.omit(controlledFields)
		s.read(top)
	}
	return s, s.doc.err()
}

// with returns the settings with another configuration of the node.
func (s *settings) with(cfg node.Config) *settings {
	next := *s
	next.Config = cfg
	next.Services = slices.Clone(cfg.Services) // their policies may be replaced
	return &next
}

// reconfigure is reload for a controller.
func (r *router) reconfigure(cfg node.Config) error {
	r.reloading.Lock()
	defer r.reloading.Unlock()
	err := r.apply(r.initial.with(cfg))
	r.reloads.count(err)
	return err
}
