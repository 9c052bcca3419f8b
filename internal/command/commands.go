package command

import (
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/inspect"
)

// errUsage marks errors in the command line.
var errUsage = errors.New("invalid arguments")

func usageError(cmd *cobra.Command, err error) error {
	return fmt.Errorf("%w: %w: see %s --help", errUsage, err, cmd.CommandPath())
}

// newRoot returns the program's commands.
func newRoot(controller Controller) *cobra.Command {
	root := &cobra.Command{
		Use:   "carom",
		Short: "Distributed Packet Rewriting: each host is a server and a router",
		Long: `carom makes a host a member of a cluster. Clients may connect to any host, and a busy
host redirects new connections to a peer that has fewer. "carom run" is the router.
Most other commands call the router that runs on this host, and cover the whole
cluster.

Exit status: 0 success; 1 it failed, or found a problem; 2 invalid arguments or
configuration; 3 the router cannot be reached.`,
		SilenceUsage: true, SilenceErrors: true, SuggestionsMinimumDistance: 2,
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	root.Args = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return nil
		}
		err := fmt.Errorf("unknown command %q", args[0])
		if like := cmd.SuggestionsFor(args[0]); len(like) > 0 {
			err = fmt.Errorf("%w: did you mean %s", err, strings.Join(like, " or "))
		}
		return usageError(cmd, err)
	}
	root.SetFlagErrorFunc(usageError)
	root.AddCommand(runCommand(controller), checkCommand(controller), versionCommand(), manCommand())
	root.AddCommand(kernelCommands()...)
	root.AddCommand(clientCommands()...)
	root.InitDefaultHelpCmd()
	help, _, _ := root.Find([]string{"help"}) // there is such a command
	help.Args = func(_ *cobra.Command, args []string) error {
		_, unknown, _ := root.Find(args)
		return root.Args(root, unknown)
	}
	return root
}

// argCount limits the number of a command's arguments.
func argCount(least, most int) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		err := cobra.RangeArgs(least, most)(cmd, args)
		if err != nil && cmd.Flags().Lookup("config") != nil {
			err = fmt.Errorf("%w: name the configuration file with --config", err)
		}
		if slices.Contains(args, "") {
			err = errors.New("an argument is empty")
		}
		if err != nil {
			return usageError(cmd, err)
		}
		return nil
	}
}

const defaultConfig = "/etc/carom/carom.yaml"

// configFlag adds the flag that names the configuration.
func configFlag(cmd *cobra.Command) *string {
	defer cmd.MarkFlagFilename("config", "yaml")
	return cmd.Flags().StringP("config", "c", defaultConfig, "read the configuration from this `file`")
}

func runCommand(controller Controller) *cobra.Command {
	cmd := &cobra.Command{Use: "run", Short: "Run the router", Args: argCount(0, 0)}
	config := configFlag(cmd)
	log := logFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		lines := newAsyncWriter(cmd.ErrOrStderr())
		defer lines.close()
		logger, err := log.logger(lines)
		if err != nil {
			return usageError(cmd, err)
		}
		reload := make(chan os.Signal, 1)
		signal.Notify(reload, syscall.SIGHUP)
		defer signal.Stop(reload)
		if controller != nil {
			return serveControlled(cmd.Context(), *config, node.Start, controller, logger)
		}
		return serve(cmd.Context(), *config, node.Start, reload, logger)
	}
	return cmd
}

func checkCommand(controller Controller) *cobra.Command {
	cmd := &cobra.Command{
		Use: "check", Short: "Check a configuration, and whether this host is ready for it", Args: argCount(0, 0),
		Long: `Check a configuration, and whether a router with this configuration could run on this host as this user.
It takes the steps of "carom run" up to the first that would affect traffic, and undoes them. Beside a running
router it is harmless, and says whether a restart would succeed.
The exit status is 2 if the configuration is invalid, and 1 if the host is not ready.`,
	}
	config := configFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if controller != nil {
			return checkControlled(*config, cmd.OutOrStdout())
		}
		s, err := readSettings(*config)
		if err != nil {
			return err
		}
		warn := func(text string) { fmt.Fprintln(cmd.ErrOrStderr(), "warning: "+text) }
		for _, text := range s.doc.warns {
			warn(text)
		}
		if err := s.checkStart(cmd.Context(), warn); err != nil {
			return err
		}
		fmt.Fprintf(cmd.OutOrStdout(), "%s is valid, and this host is ready for it.\n", *config)
		return nil
	}
	return cmd
}

func versionCommand() *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version of this program", Args: argCount(0, 0),
		Run: func(cmd *cobra.Command, _ []string) { fmt.Fprintln(cmd.OutOrStdout(), inspect.Version()) },
	}
}

func manCommand() *cobra.Command {
	return &cobra.Command{
		Use: "man FOLDER", Short: "Write the manual pages into a folder, one for each command", Args: argCount(1, 1), Hidden: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			return doc.GenManTree(cmd.Root(), &doc.GenManHeader{Section: "8", Source: "carom " + inspect.Version(), Manual: "carom"}, args[0])
		},
	}
}
