package controlplane

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/internal/inspect/choices"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/lb/policies"
)

// BriefStatus returns the part of the status that Node.Status needs: the hosts and the services. A Logger may call it, so
// it must take no lock that is held during a reload or a log call. That excludes the datapath, the network, and the history
// of the waits, which is locked while a Service.Load is stuck.
func (r *Run) BriefStatus() status.Status { return r.briefStatus(r.state.Load()) }

func (r *Run) briefStatus(st *loopState) status.Status {
	now := time.Now()
	sp := st.spec
	s := status.Status{
		ID:       r.firstSpec.ID,
		State:    st.reportedState(),
		Joining:  st.joining,
		Drain:    st.drains.Drain,
		Datapath: string(r.parts.DatapathKind),
		Services: make(map[string]status.ServiceState),
		Engine:   r.engine.Stats(),
	}
	s.DescribeCluster(r.table.Members(now), st.cluster, now)
	s.ServiceDrains = make(map[string]status.Drain)
	maps.Copy(s.ServiceDrains, st.drains.Services)
	s.Exclusions = slices.Clone(st.Exclusions)
	r.engine.Control().Load.Refresh(now)
	bound := r.bindings.ClientsOf(r.firstSpec.ID, st.KeepsClients, st.directSince)
	for _, service := range sp.Services {
		s.Exclusions = checks.ExcludeUnjudged(s.Exclusions, service.Name, s.Members, st.Judged)
		s.Conns.Served += r.served(service.Name)
		s.Conns.Redirected += r.redirected(service.Name)
		s.Services[service.Name] = status.ServiceState{
			Persistence:      service.Persistence,
			IsHashed:         isHashed(&service),
			BoundClients:     bound[service.Name].Count,
			SomeBoundClients: bound[service.Name].Some,
			Addrs:            slices.Clone(service.Addrs),
			Backup:           slices.Clone(service.Backup),
			Direct:           slices.Clone(service.Direct),
			PeersAreDirect:   !service.BalancePeers,
			Conns:            r.served(service.Name),
			MaxConnections:   service.MaxConnections,
			RefusedByQueue:   r.engine.Control().Load.Service(service.Name).RefusedByQueue,
			Work:             r.notifier.Work(service.Name),
			OnlyServedHere:   st.OnlyServedHere[service.Name],
			LonePort:         st.LonePorts[service.Name],
			NoUsablePeer:     !slices.Contains(st.WithPeer, service.Name),
			Weight:           service.Weight, // A drain may report another.
			LastCheck:        r.monitor.LastCheck(service.Name),
			HasCheck:         service.Check != nil,
			Healthy:          r.monitor.Health(service.Name).Healthy,
		}
	}
	return s
}

// RoutineStatus implements inspect.Source.
func (r *Run) RoutineStatus() status.Status { return r.routineStatus(r.state.Load()) }

func (r *Run) routineStatus(st *loopState) status.Status {
	sp := st.spec
	s := r.briefStatus(st)
	s.Reports = r.transport.Stats()
	describeTargets(&s, sp, r.owner.PeerNames)
	s.Settings = status.Settings{
		Addr:           r.firstSpec.Addr,
		Period:         sp.Period,
		ReportPort:     r.firstSpec.ReportPort,
		TunnelPort:     r.firstSpec.TunnelPort,
		ForwardingMode: r.firstSpec.ForwardingMode,
		Gossip:         r.firstSpec.Transport != nil,
		MovesAddrs:     r.firstSpec.MoveAddr != nil,
		Common:         listCommon(sp),
	}
	for _, service := range sp.Services {
		state := s.Services[service.Name]
		state.Waits = r.notifier.Waits(service.Name, time.Minute)
		state.IsUnchecked = r.monitor.IsUnchecked(service.Name)
		if service.Proto == dpr.UDP {
			state.UDPTimeout = sp.Timeouts.WithDefaults().UDP
		}
		state.DryRun = r.describeDryRun(&service, st)
		s.Services[service.Name] = state
	}
	return s
}

// Status returns the full status.
func (r *Run) Status() status.Status {
	st := r.state.Load()
	sp := st.spec
	s := r.routineStatus(st)
	s.ResetsAtStop = !sp.IsCommand && !r.connectionsSurvive()
	s.Lost = st.own.Missed()
	s.Moving = r.standby.ListMoving()
	s.Notices = r.notifier.Stats()
	s.FlowQueries = r.flows.Stats()
	s.Aborted = r.flows.Aborted()
	s.WhyNotBPF = r.parts.WhyNotBPF
	s.IsUnguarded = r.hasBootedUnguarded()
	s.NoTakeover = st.noTakeover
	s.PrivilegeWarning = st.privilegeLoss.Warning
	s.Restartable = r.isRestartable.Load()
	s.LastBehind = r.lag.Last()
	s.ClosingWarning, _ = r.closingWarning.Load().(string)
	s.Limits = make(map[string]status.Limit)
	for name, record := range r.pollLimits(st, time.Now()) { // The loop's last poll may have missed the latest refusals.
		if _, isConfigured := s.Services[name]; isConfigured {
			s.Limits[name] = record.Limit
		}
	}
	if !r.firstSpec.NoTakeover {
		s.ProxyWarning = r.standby.WhyUnable(&st.own.Config)
	}
	s.SeparateFloating(r.firstSpec.Addr)
	s.Started = time.Unix(0, int64(r.incarnation))
	s.Ignored = r.table.IgnoredHosts(time.Now())
	routes := st.applied.Routes
	s.Paths = r.prober.Results().Describe(st.own, s.Members)
	for id, paths := range s.Paths {
		for i := range paths {
			if paths[i].OK && routes[id].Mode == dpr.TunnelAndBack { // real handshakes may have overruled the probes
				paths[i].Mode = dpr.TunnelAndBack
			}
		}
	}
	s.Distances = maps.Clone(r.prober.Results().Distances())
	s.DatapathStats, _ = r.parts.Datapath.Stats() // the only error is that the host is closed
	if r.parts.Leftovers != "" {
		s.DatapathStats.Hazards = append(slices.Clip(s.DatapathStats.Hazards), r.parts.Leftovers)
	}
	s.Engine.Tables = nil // s.Tables has them, with those of the datapath
	s.Tables = tableUsage(r.engine, st, &s.DatapathStats)
	s.Tunnel = status.Tunnel(r.parts.Tunnel.Stats())
	s.MTU = make(map[string]int)
	s.RouteMTU = make(map[string]int)
	for id, route := range routes {
		s.MTU[id] = route.MTU
		s.RouteMTU[id] = route.KernelMTU
	}
	s.LROWarnings = r.parts.Network.LROWarnings()
	s.UnlistedQUIC = sp.ListUnlistedQUIC(r.parts.Network)
	s.UnbalancedAddrs = sp.ListUnbalancedAddrs(r.parts.Network)
	s.OmittedInterfaces = r.parts.Network.OmittedInterfaces(st.own.Addrs())
	s.ReversePathWarning = r.parts.Network.ReversePathWarning(st.own.Addrs())
	s.RefusedAddrs = r.listRefusedAddrs(s.Members, st.own.Addrs())
	s.NoStandby, s.Survivor = s.FindObstacle(r.standby.SharesLink)
	return s
}

// listRefusedAddrs returns the value for status.Status.RefusedAddrs. own are this host's frontends.
func (r *Run) listRefusedAddrs(members []reports.Member, own []netip.Addr) []netip.Addr {
	var frontends []netip.Addr
	for i := range members {
		if m := &members[i]; !m.Local {
			frontends = append(frontends, m.Frontends...)
		}
	}
	slices.SortFunc(frontends, netip.Addr.Compare)
	allowed, err := r.parts.Network.FilterPeerAddrs(frontends, own)
	if err != nil {
		return nil
	}
	return slices.DeleteFunc(frontends, func(a netip.Addr) bool {
		_, isAllowed := slices.BinarySearchFunc(allowed, a, netip.Addr.Compare)
		return isAllowed || !a.IsGlobalUnicast()
	})
}

// describeDryRun returns what this host has measured of a service in a dry run, or nil if the service is not in a dry
// run.
func (r *Run) describeDryRun(s *spec.Service, st *loopState) *status.DryRun {
	if !choices.IsDryRun(s.Policy) {
		return nil
	}
	run := &status.DryRun{
		HasWaits:  s.Proto == dpr.TCP || s.Load != nil,
		Waits:     r.notifier.Waits(s.Name, price.HistorySpan),
		Prices:    make(map[string]time.Duration),
		Unhealthy: !r.monitor.Health(s.Name).Healthy,

		HasPersistence: s.Persistence > 0,
		HasDirect:      len(s.Direct) > 0,
	}
	sinceStart := time.Since(time.Unix(0, int64(r.incarnation)))
	learnt := min(time.Since(st.bindsSince[s.Name]), sinceStart)
	run.LearningLeft = max(s.Persistence-learnt, 0)
	for peer, route := range st.applied.Routes {
		run.Prices[peer] = route.Price(false)
	}
	return run
}

// describeTargets sets s.Unheard to the listed peers from which no report has come, and s.Targets to the destinations
// of reports. With a Config.Transport, s.Targets stays empty.
func describeTargets(s *status.Status, sp *spec.Spec, names *resolve.Cache) {
	listed := sp.ReportTargets(names)
	s.Unheard = listUnheard(listed, s.Members, nil)
	haveAllJoined := len(s.Members) >= max(len(listed), 2)
	if haveAllJoined && len(s.Unheard) == len(listed) {
		s.Unheard = nil // the hosts are listed under other addresses, such as their public ones
	}
	if sp.Transport != nil {
		return
	}
	for _, to := range listed {
		s.Targets = append(s.Targets, to.Addr().Unmap())
	}
}

// warnOfUnheardPeers logs the configured peers that have not reported yet.
func warnOfUnheardPeers(sp *spec.Spec, names *resolve.Cache, members []reports.Member) {
	if sp.Transport != nil {
		return // A Transport warns about its seeds by itself.
	}
	if silent := listUnheard(sp.ReportTargets(names), members, network.Prefixes()); len(silent) > 0 {
		sp.Logger.Warn("no reports from some peers: they are not running, their peers lack this host, a firewall blocks their reports, "+
			"the network carries no broadcasts, or this host rejects them (which is logged separately)",
			"event", "peers-unheard", "peers", silent, "open", describePorts(sp))
	}
}

// describePorts names the ports that firewalls must admit.
func describePorts(sp *spec.Spec) string {
	return fmt.Sprintf("UDP port %d, and UDP and TCP port %d", sp.ReportPort, sp.TunnelPort)
}

// listUnheard returns the targets that no report has come from, never this host itself. It includes a broadcast address
// only if no peer has reported at all.
func listUnheard(targets []netip.AddrPort, members []reports.Member, networks []netip.Prefix) (silent []netip.Addr) {
	hasPeers := slices.ContainsFunc(members, func(m reports.Member) bool { return !m.Local })
	for _, to := range targets {
		a := to.Addr().Unmap()
		heard := slices.ContainsFunc(members, func(m reports.Member) bool {
			isPeerFrontend := !m.Local && slices.Contains(m.Frontends, a)
			return m.Node.Addr().Unmap() == a || isPeerFrontend
		})
		isAnsweredBroadcast := hasPeers && network.IsBroadcast(a, networks)
		if !heard && !isAnsweredBroadcast {
			silent = append(silent, a)
		}
	}
	return silent
}

// Connections lists the flows that this host serves or has redirected, without the loop. On a busy host it takes a tenth of a second.
func (r *Run) Connections() (iter.Seq[dpr.Flow], error) {
	st := r.state.Load()
	return r.flows.Connections(st.own, st.cluster.Peers)
}

// IsReady reports whether some service has an eligible peer. A router without services is ready once it has joined and
// some peer is alive.
func (r *Run) IsReady() bool {
	st := r.state.Load()
	if len(st.WithPeer) > 0 {
		return true
	}
	hasServices := len(st.spec.Services) > 0
	isAlive := func(p cluster.Peer) bool { return p.State == cluster.Alive }
	return !hasServices && !st.joining && slices.ContainsFunc(st.cluster.Peers, isAlive)
}

// ExplainUnready says why no peer is usable, and what to do.
func (r *Run) ExplainUnready() string {
	st := r.state.Load()
	sp := st.spec
	const maxListed = 3
	var excluded []string
	for _, x := range st.Exclusions {
		if x.Host != sp.ID && len(excluded) < maxListed {
			excluded = append(excluded, fmt.Sprintf("host %q gets no connections of %q: %s", x.Host, x.Service, x.Why))
		}
	}
	// Several reasons may hold. The most specific comes first.
	switch got := r.transport.Stats(); {
	case st.joining:
		return "the router has only just started, and still listens for its peers"
	case got.Conflicts > 0:
		return fmt.Sprintf("two hosts have the same ID or address (this one is called %q): give each its own", sp.ID)
	case len(excluded) > 0:
		return strings.Join(excluded, "; ")
	case len(st.cluster.Unverified) > 0:
		return "peers report, but do not respond: see that their peers include this host, and open " + describePorts(sp)
	case len(st.cluster.Peers) > 0:
		return "the peers are down, or have none of this host's services: give a service the same name on all hosts"
	case got.BadTag+got.UnknownKey > 0:
		return "reports arrive with another key: give all hosts the same keys"
	case got.OtherCluster > 0:
		return "reports arrive from another cluster: give all hosts the same cluster name"
	case got.Foreign+got.BadVersion > 0:
		return "reports arrive with another key, cluster name or version: give all hosts the same keys and cluster name"
	case sp.Transport != nil:
		return fmt.Sprintf("no peer was heard: list a running host among the peers, give all hosts the same transport, and open UDP and TCP ports %d and %d", sp.ReportPort, sp.TunnelPort)
	}
	return "no peer was heard: start one, list it among the peers if the network carries no broadcasts, and open " + describePorts(sp)
}

// listCommon returns the settings that all hosts should have alike, for the doctor to compare. It leaves out Cluster and
// Keys, since hosts that differ in these do not talk to each other.
func listCommon(sp *spec.Spec) []status.CommonSetting {
	list := []status.CommonSetting{
		{Key: "period", Value: sp.Period.String(), Required: true},
		{Key: "tunnel_port", Value: fmt.Sprint(sp.TunnelPort), Required: true},
		{Key: "report_port", Value: fmt.Sprint(sp.ReportPort), Required: true},
		{Key: "takeover", Value: yesOrNo[!sp.NoTakeover], Required: true},
		{Key: "move", Value: yesOrNo[sp.MoveAddr != nil], Required: true},
		{Key: "takeover_limit", Value: sp.TakeoverLimit.String()},
		{Key: "alias_prefixes", Value: formatSet(sp.AliasPrefixes)},
	}
	for i := range sp.Services {
		s := &sp.Services[i]
		protocol := strings.ToLower(s.Proto.String())
		if s.QUIC {
			protocol = "quic"
		}
		ports := formatPorts(s.Ports)
		list = append(list, []status.CommonSetting{
			{Key: fmt.Sprintf("the name of the service at %s port %s", protocol, ports), Value: s.Name},
			{Service: s.Name, Key: "protocol", Value: protocol, Required: true},
			{Service: s.Name, Key: "port", Value: ports, Required: true},
			// A host in a dry run ignores the bindings, and serves clients whose sessions are elsewhere.
			{Service: s.Name, Key: "the dry run (policy: stay)", Value: onOrOff[choices.IsDryRun(s.Policy)], Required: s.Persistence > 0},
			{Service: s.Name, Key: "persistence", Value: s.Persistence.String()},
			{Service: s.Name, Key: "direct", Value: formatSet(s.Direct)},
			{Service: s.Name, Key: "backup", Value: fmt.Sprint(s.Backup)},
			{Service: s.Name, Key: "balance_peers", Value: yesOrNo[s.BalancePeers]},
			{Service: s.Name, Key: "refuse_if_none_healthy", Value: yesOrNo[s.RefuseIfNoneHealthy]},
			{Service: s.Name, Key: "close_if_unhealthy", Value: yesOrNo[s.CloseIfUnhealthy]},
		}...)
	}
	return list
}

var (
	yesOrNo = map[bool]string{true: "yes", false: "no"}
	onOrOff = map[bool]string{true: "on", false: "off"}
)

// formatSet returns the same text for all orders of a list.
func formatSet[T fmt.Stringer](list []T) string {
	var words []string
	for _, x := range list {
		words = append(words, x.String())
	}
	slices.Sort(words)
	return fmt.Sprint(slices.Compact(words))
}

// formatPorts returns the same text for all ways to write a set of ports.
func formatPorts(ranges []spec.PortRange) string {
	ranges = slices.SortedFunc(slices.Values(ranges), func(a, b spec.PortRange) int { return cmp.Compare(a.First, b.First) })
	var joined []spec.PortRange
	for _, r := range ranges {
		if last := len(joined) - 1; last >= 0 && joined[last].Last+1 == r.First {
			joined[last].Last = r.Last
		} else {
			joined = append(joined, r)
		}
	}
	var words []string
	for _, r := range joined {
		word := fmt.Sprint(r.First)
		if r.Last != r.First {
			word += fmt.Sprint("-", r.Last)
		}
		words = append(words, word)
	}
	return strings.Join(words, ",")
}

// isHashed reports whether a service's policy chooses hosts by a hash of the client's address, as the default policy of a
// persistent service does.
func isHashed(s *spec.Service) bool {
	policy, isRendezvous := choices.Chooser(s.Policy).(policies.Rendezvous)
	return isRendezvous && policy.By == policies.ByClient
}
