// Package command is the command carom: the router with its configuration file, API, metrics and page, and the
// subcommands that call it. The comment of examples/carom describes it for users.
package command

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os/signal"
	"syscall"
)

const (
	exitOK          = 0
	exitFailed      = 1
	exitUsage       = 2
	exitUnreachable = 3
)

// Run runs the command with the given arguments, and returns its exit status. It handles signals meanwhile.
func Run(args []string, out, errs io.Writer) int { return RunWith(nil, args, out, errs) }

// RunWith is Run for a program whose router a controller configures. If that is nil, the file alone does.
func RunWith(controller Controller, args []string, out, errs io.Writer) int {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	defer stop()
	root := newRoot(controller)
	root.SetArgs(args)
	root.SetOut(out)
	root.SetErr(errs)
	err := root.ExecuteContext(ctx)
	if err == nil {
		return exitOK
	}
	fmt.Fprintf(errs, "%s: %v\n", root.Name(), err)
	switch {
	case errors.Is(err, errSettings), errors.Is(err, errUsage):
		return exitUsage
	case errors.Is(err, errUnreachable):
		return exitUnreachable
	}
	return exitFailed
}
