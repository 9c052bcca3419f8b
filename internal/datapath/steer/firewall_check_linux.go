package steer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/linux/nft"
	"github.com/carom-dpr/carom/internal/linux/syserr"
	"github.com/carom-dpr/carom/internal/routine/cadence"
	"github.com/carom-dpr/carom/internal/routine/panics"
)

// This file is the kernel's side of the firewall check, for both datapaths. A redirected flow passes none of the entry
// host's firewall rules for arriving packets. So the entry host redirects a new flow only after a copy of its first
// packet, the firewall probe, has passed these rules.
//
// Example: clients A and B dial h1, whose firewall bans B. The policy chooses h2 for both.
//
//	h1's router delivers a copy of A's SYN to h1's own stack
//	the copy passes h1's firewall       the table carom_gate logs the copy to the router (NFLOG), and drops it
//	the router reads the log entry      h1 redirects A's SYN to h2
//	h1's router delivers a copy of B's SYN
//	h1's firewall drops the copy        nothing is logged, so h1 discards B's SYN after 1 s
//
// The log entry is called the probe's answer. The table's rules come last in the hook input, and in the hook forward
// for servers in containers. They drop the probe before conntrack confirms its entry, so conntrack keeps no connection
// for it. If the firewall rejects a probe instead of dropping it, the firewall's own reset or ICMP error tells the
// client.
//
// A firewall's SYN proxy consumes the probe, and replies with a SYN-ACK whose window is 0. The table logs and drops
// that SYN-ACK, too. It counts as an answer, since the rules before the proxy have admitted the client.
//
// Without the table, a probe would reach this host's server like any other packet. No open connection needs the table.
// As long as the host has no firewall, the table is not made, and all flows are admitted without a probe.
//
// This file keeps the table in place, firewall_probes_linux.go sends the probes and reads their answers, and
// firewalls_linux.go finds out whether the host has a firewall.
//
// Limit: this host's helpers of connection tracking, such as FTP's, do not see a redirected connection, so they open no
// further ports for it. The operator must open those.
//
// Limit: a probe lacks the original's IP options, extension headers and source MAC address, so no rule can match those.
//
// Limit: a firewall may ban a client by diverting it with DNAT. That looks like a container's published port, so the
// check admits such a client.
//
// Limit: nftables' synproxy drops an IPv6 handshake whose checksums no card has verified, on Linux before 7.3 without
// the fix "nft_synproxy: use the family-aware checksum helper". That hits all packets from the router or the tunnel, so
// IPv6 clients are delayed or fail. "meta nfproto ipv4" in the notrack and synproxy rules lets IPv6 bypass the proxy.

// PriorityFirewallProbe is the packet priority (SO_PRIORITY) by which rules recognize a firewall probe. A mark would
// not do, since firewalls read and overwrite marks. No packet from the network or from a container can have this
// priority.
const PriorityFirewallProbe = 0xca800016

const (
	// checkTable is the nftables table that logs and drops the firewall probes; "gate" is an older word for the
	// firewall check. It must keep its name, since a router of another release may have to remove it.
	checkTable    = "carom_gate"
	probeLogGroup = 0xca80 // the NFLOG group to which the table logs the probes
	// checkTableRetry is how often Run looks for changes of the ruleset even if no probe is sent, and tries again to
	// write the table after a failure.
	checkTableRetry = 5 * time.Second
	// moduleRetry is how long the check sends no request to nftables after the kernel has failed to load nf_tables.
	moduleRetry = time.Minute
)

var _ control.Firewall = (*FirewallCheck)(nil)

// FirewallCheckConfig configures a FirewallCheck.
type FirewallCheckConfig struct {
	// Send delivers a firewall probe to this host's stack. Each datapath has its own way to do so.
	Send FirewallProbeSender
	// OnFirewall may be nil. It is called once, when the host turns out to have a firewall, and must not block.
	OnFirewall func()
	// AdmitsAll makes the check admit each flow without a probe, as if the host had no firewall.
	AdmitsAll bool
	// Log may be nil.
	Log *slog.Logger
}

// A FirewallCheck tests whether this host's firewall admits a client, by sending a copy of the client's first packet
// through it. It implements control.Firewall. Its methods may be called by any goroutines at once, on any thread.
type FirewallCheck struct {
	*firewallProber
	cfg    FirewallCheckConfig
	repair chan struct{} // tells Run to look at the firewall and the table again
	legacy *legacyTables
	// lookups is a second netlink client, for the requests that the packet loop makes. The client nft would delay them
	// while its transaction waits for another program's. Both are nil if the kernel has no nftables.
	lookups *nft.Client

	inspected   atomic.Uint32             // the last generation of the ruleset that had the table intact, or no firewall
	retryAt     atomic.Pointer[time.Time] // when to request the generation again, if nf_tables was missing
	hasFirewall atomic.Bool               // a firewall was found at some time; never reset

	mu       sync.Mutex
	nft      *nft.Client
	seal     nft.Seal
	attached bool // Attach was called, so this process may write and remove the table
}

// OpenFirewallCheck opens the sockets, in the network namespace of the calling thread. It changes nothing, so another
// router may be running. It succeeds even if the kernel lacks the modules that the check needs. If such a host has a
// firewall, Judge admits no flow, so the host redirects no clients.
func OpenFirewallCheck(cfg FirewallCheckConfig) (*FirewallCheck, error) {
	cfg.Log = cmp.Or(cfg.Log, slog.New(slog.DiscardHandler))
	c := &FirewallCheck{firewallProber: newFirewallProber(cfg.Send), cfg: cfg, repair: make(chan struct{}, 1), legacy: new(legacyTables)}
	if cfg.AdmitsAll {
		return c, nil
	}
	c.legacy.open()
	if err := c.openSockets(); syserr.Ignore(err, unix.EPROTONOSUPPORT) != nil {
		return nil, errors.Join(fmt.Errorf("netlink: %w", err), c.Close())
	}
	if c.findFirewall() { // A dry run finds missing modules now, so that "carom check" warns of them, too.
		_, err := c.changeTable(checkTable+"_trial", (*nft.Transaction).DryRun)
		c.noteOutcome(err)
	}
	return c, nil
}

func (c *FirewallCheck) openSockets() (err error) {
	if c.nft, err = nft.Open(); err != nil {
		return err
	}
	if c.lookups, err = nft.Open(); err != nil {
		return err
	}
	return c.openLog()
}

// Attach writes the check's table if the host has a firewall. Otherwise it removes the table that an earlier router may
// have left. That router must have stopped.
func (c *FirewallCheck) Attach() error {
	if c.cfg.AdmitsAll {
		return nil
	}
	c.mu.Lock()
	c.attached = true
	c.mu.Unlock()
	if c.syncTable(); c.hasFirewall.Load() {
		return nil
	}
	return bothFamilies.removeTable(c.nft, checkTable)
}

func (c *FirewallCheck) findFirewall() bool { return c.legacy.mayExist() || hasForeignHooks(c.nft) }

// noteFirewall records that the host has a firewall, so that Judge sends a firewall probe for each flow from now on.
func (c *FirewallCheck) noteFirewall() {
	if !c.hasFirewall.Swap(true) && c.cfg.OnFirewall != nil {
		c.cfg.OnFirewall()
	}
}

// rulesetChanged returns the generation of nftables' ruleset, a number that each transaction of any program changes.
// isNew says that the ruleset has changed since the check last looked for a firewall and at its own table.
func (c *FirewallCheck) rulesetChanged() (generation uint32, isNew bool) {
	if at := c.retryAt.Load(); c.lookups == nil || at != nil && time.Now().Before(*at) {
		return 0, false
	}
	generation, err := c.lookups.Generation()
	if errors.Is(err, unix.EINVAL) { // The kernel lacks nf_tables, and would run modprobe for each further request.
		c.retryAt.Store(new(time.Now().Add(moduleRetry)))
	}
	return generation, err == nil && generation != c.inspected.Load()
}

// followRuleset looks for a firewall if nftables' ruleset has changed. If the host has one, the change may have removed
// the check's table, and this host's server would then get the probes. So the probes are postponed until Run has
// inspected the table, and has written it again if necessary.
func (c *FirewallCheck) followRuleset() {
	switch generation, isNew := c.rulesetChanged(); {
	case !isNew:
	case c.hasFirewall.Load() || hasForeignHooks(c.lookups):
		c.pause()
		c.noteFirewall()
		cadence.Signal(c.repair)
	default:
		c.inspected.Store(generation)
	}
}

// poll reports whether the host has a firewall. It notices a new nftables firewall by the ruleset's generation. Legacy
// iptables has no such number, so poll reads its list of tables instead, at most every 100 ms.
func (c *FirewallCheck) poll() bool {
	c.followRuleset()
	if !c.hasFirewall.Load() && c.legacy.poll() {
		c.noteFirewall()
		cadence.Signal(c.repair)
	}
	return c.hasFirewall.Load()
}

// Judge implements control.Firewall.
func (c *FirewallCheck) Judge(first *control.FirstPacket) control.Judgement {
	if !c.poll() {
		return control.Admitted
	}
	return c.ask(first)
}

// Stats returns why no firewall probes can be sent, if that is so, and the ports at which the firewall has lately
// refused all clients. It is zero if the host has no firewall.
func (c *FirewallCheck) Stats() datapath.FirewallStats {
	if !c.poll() {
		return datapath.FirewallStats{}
	}
	return c.stats(time.Now())
}

// Run writes the check's table when a firewall appears, and again whenever another program has changed the table. It
// also tells the engine of the probes that pass the firewall only after Judge has returned. It returns when ctx ends.
// Call it once, after Attach.
func (c *FirewallCheck) Run(ctx context.Context) {
	var readers panics.Group
	defer readers.Wait()
	readers.Go(ctx, func() { c.readLateAnswers(ctx) })
	tick := time.NewTimer(0)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-c.repair:
			c.syncTable()
		case <-tick.C:
			if c.followRuleset(); c.failure() != nil {
				c.syncTable()
			}
			period := checkTableRetry
			// Until OnFirewall is called, the BPF programs forward a new SYN with the ports of a redirected connection
			// to its peer, without the engine and so without Judge. So Run must notice a new firewall soon.
			if c.cfg.OnFirewall != nil && !c.hasFirewall.Load() {
				period = cadence.Period
			}
			tick.Reset(cadence.Wait(time.Now(), period))
		}
	}
}

// syncTable writes the check's table if the host has a firewall and the table is missing or changed. It then sends the
// probes that were postponed meanwhile.
func (c *FirewallCheck) syncTable() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.attached || !c.hasFirewall.Load() && !c.findFirewall() {
		return
	}
	c.noteFirewall()
	generation, _ := c.rulesetChanged()
	var err error
	if !c.hasIntactTable() {
		if c.seal, err = c.changeTable(checkTable, (*nft.Transaction).Commit); err == nil {
			generation, _ = c.rulesetChanged()
			// Another program has changed the table again. The next poll sees a new generation, and repeats the repair.
			if !c.hasIntactTable() {
				return
			}
		}
	}
	c.inspected.Store(generation)
	if err == nil {
		err = c.resume()
	}
	c.noteOutcome(err)
}

// hasIntactTable reports whether the check's table is as this process has written it. If the table cannot be read, it
// returns false, since writing the table again does no harm. The caller holds mu.
func (c *FirewallCheck) hasIntactTable() bool {
	if !c.seal.HasRules() {
		return false
	}
	isIntact, _ := c.seal.IsIntact(c.nft)
	return isIntact
}

// noteOutcome takes the result of writing the table or of subscribing to its log. After an error no probes are sent, so
// this host redirects no clients until a later attempt succeeds. An error is logged unless it is the same as the last.
func (c *FirewallCheck) noteOutcome(err error) {
	if err == nil {
		return
	}
	err = fmt.Errorf("this host redirects no clients, since it cannot ask its firewall about them: %w", err)
	if former := c.failure(); former == nil || former.Error() != err.Error() {
		c.cfg.Log.Warn(err.Error())
	}
	c.fail(err)
}

func (c *FirewallCheck) changeTable(name string, send func(*nft.Transaction, *nft.Client) error) (nft.Seal, error) {
	if _, err := listChains(c.nft); errors.Is(err, errNoNftables) {
		return nft.Seal{}, errors.New("the kernel lacks the module nf_tables: install it, and restart the router")
	}
	var x nft.Transaction
	t := bothFamilies.table(&x, name)
	writeCheckTable(t)
	err := send(&x, c.nft)
	if errors.Is(err, unix.ENOENT) || errors.Is(err, unix.EOPNOTSUPP) {
		err = fmt.Errorf("that needs the modules nft_log and nfnetlink_log: install and load them (%w)", err)
	}
	if err != nil {
		return nft.Seal{}, err
	}
	return t.Seal(), nil
}

// writeCheckTable replaces the table whose rules log a firewall probe to the router and drop it, once it has passed the
// firewall.
func writeCheckTable(t *table) {
	const (
		first = math.MinInt32 + 1
		// probeTimeout is how long a set remembers a probe's tuple. It need only cover the probe's way from prerouting
		// to the later hooks.
		probeTimeout = 2 * minSetTimeout
		maxProbes    = 1 << 17
	)
	answer := slices.Concat(nft.Match{&expr.Log{Key: 1 << unix.NFTA_LOG_GROUP, Group: probeLogGroup}}, nft.Drop)

	t.Remove()
	t.Create()
	t.AddHook("translated", unix.NF_INET_PRE_ROUTING, latePriority)
	t.AddHook("input", unix.NF_INET_LOCAL_IN, latePriority)
	t.AddHook("routed", unix.NF_INET_FORWARD, first)
	t.AddHook("forward", unix.NF_INET_FORWARD, latePriority)
	t.AddHook("proxied", unix.NF_INET_LOCAL_OUT, first)
	t.AddRule("input", isFirewallProbe, answer)
	for _, f := range families {
		// Two kinds of packets cannot be recognized by the probe's priority: forwarding to a container overwrites it,
		// and a SYN proxy's SYN-ACK never had it. So this set has the tuples of the recent probes, as they are after
		// DNAT. "Question" in its name is an older word for a firewall probe.
		set := fmt.Sprint("questions", f.index())
		isOfFamily := nft.Is(nft.Meta(expr.MetaKeyNFPROTO), f.id)
		take := func(tuple nft.Match) nft.Match {
			return slices.Concat(nft.In(tuple, set), tuple, nft.UpdateSet(nft.DynsetDelete, set))
		}
		t.AddSet(set, f.tupleType(), dynamicSet, nft.SizeAttr(maxProbes), nft.DurationAttr(unix.NFTA_SET_TIMEOUT, probeTimeout))
		t.AddRule("translated", isFirewallProbe, isOfFamily, f.tuple(), nft.UpdateSet(nft.DynsetUpdate, set))
		t.AddRule("routed", isOfFamily, nft.In(f.tuple(), set), nft.SetMeta(expr.MetaKeyPRIORITY, PriorityFirewallProbe))
		t.AddRule("forward", isOfFamily, take(f.tuple()), answer)
		t.AddRule("proxied", isSYNACK, nft.Is(nft.Transport(tcpWindowOffset, 2), 0, 0), isOfFamily, take(f.reverseTuple()), answer)
	}
	// A probe that has waited in an NFQUEUE may have expired from the set. The chain "routed" has restored its
	// priority.
	t.AddRule("forward", isFirewallProbe, answer)
}

// Close removes the check's table, and closes the sockets. It may be called more than once, and on a nil FirewallCheck.
func (c *FirewallCheck) Close() (err error) {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closeLog()
	c.legacy.close()
	if c.attached {
		err = bothFamilies.removeTable(c.nft, checkTable)
	}
	c.attached = false
	c.lookups.Close()
	c.nft.Close()
	return err
}
