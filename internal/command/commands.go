package command

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"

	"github.com/carom-dpr/carom/dpr/hostnet"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/userspace"
	"github.com/carom-dpr/carom/loadinfo/gossip"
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
host hands new connections to a peer that has fewer. "carom run" is the router. Most
other commands ask the router that runs on this host, which answers for the whole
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
	root.AddCommand(runCommand(controller), checkCommand(), removeCommand(), guardCommand(), versionCommand(), manCommand())
	root.AddCommand(askingCommands()...)
	root.InitDefaultHelpCmd()
	help, _, _ := root.Find([]string{"help"}) // there is such a command
	help.Args = func(_ *cobra.Command, args []string) error {
		_, unknown, _ := root.Find(args)
		return root.Args(root, unknown)
	}
	return root
}

// takes limits the number of a command's arguments.
func takes(least, most int) cobra.PositionalArgs {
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

// clientFlag adds the flag that names the router's socket. The function that it returns connects there.
func clientFlag(cmd *cobra.Command) func() *asker {
	socket := cmd.Flags().String("socket", defaultSocket, "ask the router at this `socket`")
	return func() *asker { return newAsker(*socket) }
}

func runCommand(controller Controller) *cobra.Command {
	cmd := &cobra.Command{Use: "run", Short: "Run the router", Args: takes(0, 0)}
	config := configFlag(cmd)
	log := logFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		lines := newSpool(cmd.ErrOrStderr())
		defer lines.close()
		logger, err := log.logger(lines)
		if err != nil {
			return usageError(cmd, err)
		}
		reload := make(chan os.Signal, 1)
		signal.Notify(reload, syscall.SIGHUP)
		defer signal.Stop(reload)
		if controller != nil {
			return serveControlled(cmd.Context(), *config, node.Open, controller, logger)
		}
		return serve(cmd.Context(), *config, node.Open, reload, logger)
	}
	return cmd
}

func checkCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "check", Short: "Check a configuration, and whether this host is ready for it", Args: takes(0, 0),
		Long: `Check a configuration, and whether a router with this configuration could run on this host as this user.
It takes the steps of "carom run" up to the first that would affect traffic, and undoes them. Beside a running
router it is harmless, and says whether a restart would succeed.
The exit status is 2 if the configuration is invalid, and 1 if the host is not ready.`,
	}
	config := configFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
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

func removeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "remove", Short: "Retire this host, and remove what its stopped router has left in the kernel", Args: takes(0, 0),
		Long: `Tell the cluster that this host has left for good, so that no other host takes over its addresses, and
remove what its stopped router has left in the kernel. Connections that need that end: those that were
redirected, from this host or to it, and those whose client port was changed. If there are any, this
takes --force. Before a reboot, or before a router is started again, it is not necessary.`,
	}
	config := configFlag(cmd)
	force := cmd.Flags().Bool("force", false, "end the connections that need what is removed")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		pin, socket := hostnet.DefaultPin, defaultSocket
		s, wrong := readSettings(*config) // even without a configuration, the rest can be removed
		if wrong == nil {
			pin, socket = s.Pin, s.socket
		}
		if conn, err := net.Dial("unix", socket); err == nil {
			conn.Close()
			return fmt.Errorf("a router is running, with the socket %s: stop it first", socket)
		}
		if err := hostnet.RefuseRunning(); err != nil {
			return err
		}
		left, err := hostnet.Left(pin)
		steered, failed := userspace.Left()
		left.Connections, err = left.Connections+steered, errors.Join(err, failed)
		switch {
		case *force:
		case err != nil:
			return fmt.Errorf("cannot count the connections that this would end (--force does without): %w", err)
		case left.Connections > 0:
			return fmt.Errorf("this would end %s: wait, or start the router and drain this host, or give --force", conns(left.Connections))
		}
		if wrong == nil {
			err = s.retire()
		} else if err = errors.Join(hostnet.Remove(pin), userspace.Remove()); err == nil {
			err = fmt.Errorf(`%w: if it was in a cluster, run "carom forget" on another host: %w`, node.ErrPeersNotTold, wrong)
		}
		if errors.Is(err, node.ErrPeersNotTold) {
			fmt.Fprintln(cmd.ErrOrStderr(), "warning: "+inWords(err.Error()))
		} else if err != nil {
			return err
		}
		if err := saveDrain(socket, 0); err != nil {
			return err
		}
		if left.Connections > 0 {
			fmt.Fprintf(cmd.OutOrStdout(), "This has ended %s.\n", conns(left.Connections))
		}
		fmt.Fprintln(cmd.OutOrStdout(), "Nothing is left of a router on this host.")
		return nil
	}
	return cmd
}

// retire calls node.Remove, which needs a transport that opens its own sockets.
func (s *settings) retire() error {
	cfg := s.Config
	if cfg.Transport != nil {
		cfg.Transport = gossip.Via(s.seeds...)
	}
	cfg.Logger = slog.New(slog.DiscardHandler) // the error says all that matters
	return node.Remove(cfg)
}

// guardTime is how long the kernel waits for the router after the host's network is up.
const guardTime = time.Minute

func guardCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "guard", Short: "At boot: keep the kernel from resetting redirected connections until the router runs", Args: takes(0, 0),
		Long: `Run this at boot, before the network is up. The kernel then resets no connection that peers may
serve, until the router runs, or for one minute at most. Without the BPF datapath it does nothing.
Addresses that the configuration does not spell out are those that the last router has noted in its state folder.`,
	}
	config := configFlag(cmd)
	log := logFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		logger, err := log.logger(cmd.ErrOrStderr())
		if err != nil {
			return usageError(cmd, err)
		}
		s := newSettings(*config)
		s.Logger, s.atBoot = logger, true
		err = s.load()
		if s.unfound > 0 && s.unfound == len(s.doc.errs) {
			logger.Info("nothing guards this host, since its addresses are not known yet: the router notes them if state is set", "err", err)
			return nil
		}
		if err != nil {
			return err
		}
		err = node.Guard(s.Config, guardTime)
		if s.Datapath == node.Userspace || s.Datapath != node.BPF && errors.Is(err, hostnet.ErrUnavailable) {
			s.Logger.Info("nothing guards this host, since only the BPF datapath can") // which is no reason for its unit to fail
			return nil
		}
		if err != nil {
			return s.locate(err)
		}
		return nil
	}
	return cmd
}

func versionCommand() *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version of this program", Args: takes(0, 0),
		Run: func(cmd *cobra.Command, _ []string) { fmt.Fprintln(cmd.OutOrStdout(), version()) },
	}
}

func manCommand() *cobra.Command {
	return &cobra.Command{
		Use: "man FOLDER", Short: "Write the manual pages into a folder, one for each command", Args: takes(1, 1), Hidden: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			return doc.GenManTree(cmd.Root(), &doc.GenManHeader{Section: "8", Source: "carom " + version(), Manual: "carom"}, args[0])
		},
	}
}
