package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/command/config"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/choices"
	"github.com/carom-dpr/carom/internal/inspect/doctor"
	"github.com/carom-dpr/carom/internal/inspect/events"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/util/cadence"
)

// An Examiner checks a host on which no router is running.
type Examiner func(context.Context, *config.Settings) []doctor.Finding

// Commands returns the commands that call the running router.
func Commands(examineStopped Examiner) []*cobra.Command {
	return []*cobra.Command{
		statusCommand(), explainCommand(), flowsCommand(), eventsCommand(), drainCommand(), undrainCommand(), forgetCommand(), doctorCommand(examineStopped), pageCommand(),
	}
}

func jsonFlag(cmd *cobra.Command) *bool {
	return cmd.Flags().Bool("json", false, "print JSON; for lists, one object per line")
}

// watchInterval is the interval of "carom status --watch".
const watchInterval = 2 * time.Second

func statusCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the whole cluster: hosts, connections, addresses, and whether this host may be stopped",
		Args:  cli.ArgCount(0, 0),
		Long: `Show the whole cluster, as this host sees it. OPEN is the number of connections that a host serves now.
WAITING counts its unanswered requests, and MEAN WAIT is how long a connection has waited in the last minute.
The other figures count since its router started: connections that clients dialled there, that it served,
that it redirected to other hosts, and that it received from them.`,
	}
	connect := clientFlag(cmd)
	asJSON := jsonFlag(cmd)
	watch := cmd.Flags().BoolP("watch", "w", false, "update every two seconds")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		ctx := cmd.Context()
		out := cmd.OutOrStdout()
		for {
			var v inspect.Cluster
			err := connect().Do(ctx, "GET", "/api/cluster", nil, &v)
			switch {
			case ctx.Err() != nil:
				return nil // interrupted by the user
			case err != nil:
			case *asJSON:
				err = json.NewEncoder(out).Encode(&v)
			default:
				if *watch {
					fmt.Fprint(out, "\x1b[H\x1b[2J") // clear the screen
				}
				err = showCluster(out, &v)
			}
			if err != nil || !*watch {
				return err
			}
			if !cadence.Sleep(ctx, watchInterval) {
				return nil
			}
		}
	}
	return cmd
}

func explainCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "explain CLIENT[:PORT]",
		Short: "Show which host serves a client, and why",
		Args:  cli.ArgCount(1, 1),
		Long: fmt.Sprintf(`Show which host serves a client's connections, which is their entry host, since when, and what the policy
knew about the candidates when it chose. Each host remembers its last %d choices.`, choices.Max),
	}
	connect := clientFlag(cmd)
	asJSON := jsonFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if _, err := inspect.ParseClient(args[0]); err != nil {
			return cli.UsageError(cmd, err)
		}
		path := "/api/explain?client=" + url.QueryEscape(args[0])
		var list []inspect.Explanation
		if err := connect().Do(cmd.Context(), "GET", path, nil, &list); err != nil {
			return err
		}
		if len(list) == 0 {
			return fmt.Errorf("no host has a connection from %s: it has ended, or the client dialled no host of this cluster", args[0])
		}
		for i := range list {
			if *asJSON {
				if err := json.NewEncoder(cmd.OutOrStdout()).Encode(&list[i]); err != nil {
					return err
				}
				continue
			}
			if err := showExplanation(cmd.OutOrStdout(), &list[i], time.Now()); err != nil {
				return err
			}
		}
		return nil
	}
	return cmd
}

func flowsCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "flows", Short: "List the connections of the whole cluster", Args: cli.ArgCount(0, 0)}
	connect := clientFlag(cmd)
	asJSON := jsonFlag(cmd)
	filters := make(map[string]*string)
	for name, what := range map[string]string{
		"service": "only those of this `service`", "client": "only those from this client: `address` or address:port",
		"host": "only those whose entry host or serving host is this `host`",
	} {
		filters[name] = cmd.Flags().String(name, "", what)
	}
	_ = cmd.RegisterFlagCompletionFunc("host", completeHostIDs(connect)) // This fails only for an unknown flag.
	limit := cmd.Flags().Int("limit", 0, "show at most this `many`; 0 for all")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		query := make(url.Values)
		for name, value := range filters {
			query.Set(name, *value)
		}
		query.Set("limit", strconv.Itoa(*limit))
		in, err := connect().open(cmd.Context(), "GET", "/api/flows?"+query.Encode(), nil)
		if err != nil {
			return err
		}
		defer in.Close()
		return printFlows(json.NewDecoder(in), cmd.OutOrStdout(), *asJSON)
	}
	return cmd
}

// batchRows is how many rows are aligned together, so that a long list is printed as it arrives.
const batchRows = 1000

func printFlows(in *json.Decoder, out io.Writer, asJSON bool) error {
	table := newTable(out)
	now := time.Now()
	if !asJSON {
		fmt.Fprintln(table, "SERVICE\tCLIENT\tFRONTEND\tENTRY HOST\tSERVED BY\tSTATE\tAGE")
	}
	for n := 1; ; n++ {
		var f struct {
			inspect.Flow
			Error string
		}
		err := in.Decode(&f)
		if err != nil || n%batchRows == 0 {
			if flushed := table.Flush(); flushed != nil {
				return flushed
			}
		}
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return fmt.Errorf("the list was cut short: %w", err)
		case f.Error != "":
			return errors.Join(table.Flush(), fmt.Errorf("the list is incomplete: %s", f.Error))
		case asJSON:
			if err := json.NewEncoder(out).Encode(&f.Flow); err != nil {
				return err
			}
		default:
			showFlow(table, &f.Flow, now)
		}
	}
}

func eventsCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "events",
		Short: "Show what has happened in the cluster",
		Args:  cli.ArgCount(0, 0),
		Long:  fmt.Sprintf("Show what the routers of all hosts have logged. Each remembers its last %d events since it started.", events.Max),
	}
	connect := clientFlag(cmd)
	asJSON := jsonFlag(cmd)
	since := cmd.Flags().Duration("since", 24*time.Hour, "show only events newer than this `duration`, such as 90m")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		begin := time.Now().Add(-*since).UTC().Format(time.RFC3339Nano)
		in, err := connect().open(cmd.Context(), "GET", "/api/events?since="+begin, nil)
		if err != nil {
			return err
		}
		defer in.Close()
		lines := json.NewDecoder(in)
		for {
			var e struct {
				events.Event
				Error string
			}
			err := lines.Decode(&e)
			switch {
			case errors.Is(err, io.EOF):
				return nil
			case err != nil:
			case e.Error != "":
				err = fmt.Errorf("the events of some hosts are missing: %s", e.Error)
			case *asJSON:
				err = json.NewEncoder(cmd.OutOrStdout()).Encode(&e.Event)
			default:
				_, err = fmt.Fprintf(sanitizer{cmd.OutOrStdout()}, "%s  %s  %-5s %s\n", e.Time.Local().Format(time.DateTime), e.Host, e.Level, e.Text)
			}
			if err != nil {
				return err
			}
		}
	}
	return cmd
}

// completeHostIDs completes the name of a host.
func completeHostIDs(connect func() *Client) cobra.CompletionFunc {
	return func(cmd *cobra.Command, _ []string, _ string) (names []string, _ cobra.ShellCompDirective) {
		var v inspect.Cluster
		_ = connect().Do(cmd.Context(), "GET", "/api/cluster", nil, &v) // without a router, no name is completed
		for i := range v.Hosts {
			names = append(names, v.Hosts[i].ID)
		}
		return names, cobra.ShellCompDirectiveNoFileComp
	}
}

// hostOrSelf returns the host that the arguments name, or this one if they name none.
func hostOrSelf(ctx context.Context, c *Client, args []string) (string, error) {
	if len(args) > 0 {
		return args[0], nil
	}
	var self struct{ ID string }
	err := c.Do(ctx, "GET", "/api/self", nil, &self)
	return self.ID, err
}

func drainCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "drain [HOST]",
		Short: "Keep new connections away from a host; default: this one",
		Args:  cli.ArgCount(0, 1),
		Long: `Keep new connections away from a host: other hosts redirect none to it, and it redirects those that clients
still dial there, unless the client is direct, as the cluster's own hosts are without balance_peers.
Its open connections continue. The clients that persistence has bound to it keep coming, too,
unless you give --force or --keep.
It stays drained until undrain, also if its router restarts. If the host cannot save that, the command fails.
A reboot ends the drain.
A program that embeds the router forgets the drain when it exits.`,
	}
	connect := clientFlag(cmd)
	cmd.ValidArgsFunction = completeHostIDs(connect)
	keep := cmd.Flags().Bool("keep", false, "redirect nothing, either: the host then serves the clients that still dial it")
	force := cmd.Flags().Bool("force", false, "also move its bound clients, which lose what its server remembers of them")
	wait := cmd.Flags().Bool("wait", false, "wait until its server may be restarted, and say whether the machine may be switched off")
	timeout := cmd.Flags().Duration("timeout", 0, "with --wait: wait at most this long (default: the longest persistence plus 5m)")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		host, err := hostOrSelf(cmd.Context(), connect(), args)
		if err != nil {
			return err
		}
		var h inspect.Host
		drain := status.Drain{NoNewFlows: true, NoRedirects: *keep, MovesBoundClients: *force}
		if err := connect().Do(cmd.Context(), "POST", "/api/hosts/"+url.PathEscape(host)+"/drain", drain, &h); err != nil {
			return err
		}
		out := sanitizer{cmd.OutOrStdout()}
		redirected := maps.Clone(h.Services) // the services whose clients the drain sends elsewhere
		maps.DeleteFunc(redirected, func(_ string, s inspect.ServiceCounts) bool { return *keep || s.IsDryRun })
		if len(redirected) > 0 {
			remindOfDirect(out, h.ID, redirected)
		}
		patience := drainTime
		if persistence := longestPersistence(redirected); persistence > 0 && !*force {
			patience += persistence
			fmt.Fprintf(out, "The clients that are bound to %s stay there until they have been away for somewhat more than %v. "+
				"A pool of connections or a busy NAT never leaves: \"carom drain %[1]s --force\" moves them all.\n", host, persistence)
		}
		if !*wait {
			fmt.Fprintf(out, "%s is draining. %s\n", host, describeRemaining(&h))
			return nil
		}
		if cmd.Flags().Changed("timeout") {
			patience = *timeout
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), patience)
		defer cancel()
		return awaitDrained(ctx, connect(), host, out)
	}
	return cmd
}

// longestPersistence returns that of some services, or 0 if none is persistent.
func longestPersistence(services map[string]inspect.ServiceCounts) (longest time.Duration) {
	for _, s := range services {
		longest = max(longest, time.Duration(s.Persistence*float64(time.Second)))
	}
	return longest
}

// explainTimeout returns the error for a drain that has not finished. h is the host's last view.
func explainTimeout(host string, h *inspect.Host) error {
	var some []string
	for _, client := range h.SomeBoundClients {
		some = append(some, client.String())
	}
	if len(some) == 0 {
		return fmt.Errorf("%s still has or gets connections: wait longer with --timeout, or stop it and break them; its drain goes on", host)
	}
	return fmt.Errorf("%s still has bound clients, such as %s: wait longer with --timeout, or move them with --force; its drain goes on",
		host, strings.Join(some, ", "))
}

// remindOfDirect says which clients still reach a drained host, since a test of that host is worthless if a peer responds.
func remindOfDirect(out io.Writer, host string, services map[string]inspect.ServiceCounts) {
	servicesByClients := make(map[string][]string)
	for _, name := range slices.Sorted(maps.Keys(services)) {
		s := services[name]
		clients := host + " itself" // its own packets never pass its router
		if s.PeersAreDirect {
			clients = "the cluster's own hosts"
		}
		if len(s.Direct) > 0 {
			clients += fmt.Sprint(" and ", s.Direct)
		}
		servicesByClients[clients] = append(servicesByClients[clients], name)
	}
	var lists []string
	for _, clients := range slices.Sorted(maps.Keys(servicesByClients)) {
		lists = append(lists, clients+" for "+strings.Join(servicesByClients[clients], ", "))
	}
	fmt.Fprintf(out, "Tests that dial %s now reach other hosts, unless they come from a direct client. Direct clients: %s.\n",
		host, strings.Join(lists, "; "))
}

// describeRemaining says which connections a draining host still has.
func describeRemaining(h *inspect.Host) string {
	if h.Remaining == "" {
		return "It serves no connection."
	}
	return strings.ToUpper(h.Remaining[:1]) + h.Remaining[1:] + "."
}

// describeDrained says what may be done with a host whose drain has finished.
func describeDrained(h *inspect.Host) string {
	server := h.ID + " is drained: its server may be restarted.\n"
	if h.MayStop {
		return server + h.ID + " may be stopped."
	}
	return fmt.Sprintf("%s%s should not be switched off: %s.", server, h.ID, h.Why)
}

const (
	// drainPropagation is the longest time that other hosts take to learn that a host is draining.
	drainPropagation  = 2 * time.Second
	drainPollInterval = time.Second
	// drainTime is how long a drain is waited for by default, beyond the persistence.
	drainTime = 5 * time.Minute
)

// awaitDrained waits until a host's server may be restarted, and prints how many connections are left.
func awaitDrained(ctx context.Context, c *Client, host string, out io.Writer) error {
	propagated := time.Now().Add(drainPropagation)
	last := ""
	var h inspect.Host
	for {
		var next inspect.Host
		err := c.Do(ctx, "GET", "/api/hosts/"+url.PathEscape(host), nil, &next)
		if err == nil {
			h = next
		} else if ctx.Err() == nil {
			return err
		}
		if now := describeRemaining(&h); err == nil && now != last {
			fmt.Fprintf(out, "%s  %s\n", time.Now().Format(time.TimeOnly), now)
			last = now
		}
		if err == nil && h.Remaining == "" && time.Now().After(propagated) {
			fmt.Fprintln(out, describeDrained(&h))
			return nil
		}
		if !cadence.Sleep(ctx, drainPollInterval) {
			return explainTimeout(host, &h)
		}
	}
}

func undrainCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "undrain [HOST]", Short: "Let a host take new connections again", Args: cli.ArgCount(0, 1)}
	connect := clientFlag(cmd)
	cmd.ValidArgsFunction = completeHostIDs(connect)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		host, err := hostOrSelf(cmd.Context(), connect(), args)
		if err != nil {
			return err
		}
		var h inspect.Host
		if err := connect().Do(cmd.Context(), "POST", "/api/hosts/"+url.PathEscape(host)+"/undrain", nil, &h); err != nil {
			return err
		}
		fmt.Fprintf(sanitizer{cmd.OutOrStdout()}, "%s takes connections again.\n", host)
		return nil
	}
	return cmd
}

func doctorCommand(examineStopped Examiner) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Find common problems, on hosts and between them, and say how to fix them",
		Args:  cli.ArgCount(0, 0),
		Long: `Check what often goes wrong, on each host and from each host to each other: privileges, kernel, firewalls,
source filters, full-size packets, NAT, keys and IDs, settings that differ, clocks, a full connection tracking
table, the cluster's name in DNS. With "policy: stay", also say whether balancing would help.
The exit status is 1 if something is wrong. If no router is running, only this host is checked.`,
	}
	connect := clientFlag(cmd)
	asJSON := jsonFlag(cmd)
	file := cli.ConfigFlag(cmd)
	name := cmd.Flags().String("name", "", "compare this `name` in DNS with the hosts; default: dns.name of the configuration")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		out := cmd.OutOrStdout()
		var list []doctor.Finding
		err := connect().Do(cmd.Context(), "GET", "/api/doctor?name="+url.QueryEscape(*name), nil, &list)
		if errors.Is(err, cli.ErrUnreachable) {
			s, readErr := config.Read(*file)
			_, statErr := os.Stat(*file)
			expectsFile := !os.IsNotExist(statErr) || cmd.Flags().Changed("config") // An embedded router has no file.
			if readErr == nil {
				list = examineStopped(cmd.Context(), s)
			} else if expectsFile {
				err = errors.Join(err, readErr)
			}
		}
		if *asJSON {
			for i := range list {
				err = errors.Join(err, json.NewEncoder(out).Encode(&list[i]))
			}
		} else {
			err = errors.Join(err, showFindings(out, list))
		}
		checks := len(list)
		bad := slices.DeleteFunc(list, func(f doctor.Finding) bool { return f.Level != "bad" })
		if err == nil && len(bad) > 0 {
			err = fmt.Errorf("%d of %d checks failed", len(bad), checks)
		}
		return err
	}
	return cmd
}

func pageCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "page",
		Short: "Print the link to the cluster's page, with the secret that gives full access",
		Args:  cli.ArgCount(0, 0),
	}
	connect := clientFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		var page struct{ URL string }
		if err := connect().Do(cmd.Context(), "GET", "/api/page", nil, &page); err != nil {
			return err
		}
		if strings.HasPrefix(page.URL, "#") {
			fmt.Fprintln(cmd.ErrOrStderr(), "Append this to the address at which the program serves admin.Handler:")
		}
		fmt.Fprintln(sanitizer{cmd.OutOrStdout()}, page.URL)
		return nil
	}
	return cmd
}

func forgetCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "forget HOST",
		Short: "Retire a host that has failed and will not return",
		Args:  cli.ArgCount(1, 1),
		Long: `Retire a host that no longer reports, as "carom remove" there would have. No host takes over its addresses
any more, so they can be given away. Connections that it served, or whose entry host it was, end. The other
hosts learn of it from this one. If the host does return, it joins like a new one.`,
	}
	connect := clientFlag(cmd)
	cmd.ValidArgsFunction = completeHostIDs(connect)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := connect().Do(cmd.Context(), "POST", "/api/hosts/"+url.PathEscape(args[0])+"/forget", nil, new(struct{})); err != nil {
			return err
		}
		fmt.Fprintf(sanitizer{cmd.OutOrStdout()}, "%s is retired: no host takes over its addresses.\n", args[0])
		return nil
	}
	return cmd
}
