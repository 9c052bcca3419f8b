// Package command is the program that operators run, with its subcommands and its configuration file. It puts the
// subcommands together from its parts: config reads the file, daemon runs the router, and client calls a router. The
// comment of examples/carom describes the command for users.
package command

import (
	"context"
	"io"
	"os/signal"
	"syscall"

	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/command/daemon"
)

// Run runs the command with the given arguments, and returns its exit status. It handles signals meanwhile.
func Run(args []string, out, errs io.Writer) int { return RunWith(nil, args, out, errs) }

// RunWith is Run for a program whose router a controller configures. If that is nil, the file alone does.
func RunWith(controller daemon.Controller, args []string, out, errs io.Writer) int {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	defer stop()
	return cli.Execute(ctx, newRoot(controller), args, out, errs)
}
