package frontends

import (
	"fmt"
	"log/slog"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// A peer's report decides which source addresses this host uses in replies, and whose connections it resets. So
// the addresses that stem from a wrong setting are filtered out here, where they affect only that peer.

// maxAliases limits the peer addresses that this host replies from. The kernel's map has room for 4096.
const maxAliases = 3072

// aliasesPerPeer returns how many addresses each peer may have, so that those of all peers fit.
func aliasesPerPeer(peers map[string]reports.Member) int {
	for limit := reports.MaxFrontends; limit > 1; limit-- {
		total := 0
		for _, m := range peers {
			total += min(len(m.Frontends), limit)
		}
		if total <= maxAliases {
			return limit
		}
	}
	return 1
}

// An AliasWarning tells the operator when FilterPeers begins to leave out addresses for lack of room. The zero
// value is ready.
type AliasWarning struct{ isLogged bool }

// Update logs a warning when the peers' addresses begin to exceed maxAliases. Call it after each call of FilterPeers, with
// that call's argument and result.
func (w *AliasWarning) Update(reported, filtered map[string]reports.Member, log *slog.Logger) {
	total := 0
	for id := range filtered {
		total += len(reported[id].Frontends)
	}
	isOver := total > maxAliases
	if isOver && !w.isLogged {
		log.Warn("the peers have too many addresses, so this host serves no connections for the last ones of some peers: use fewer addresses, or split the cluster",
			"addrs", total, "limit", maxAliases)
	}
	w.isLogged = isOver
}

// FilterPeers returns the peers whose node address and port are usable from this host. Each peer's Frontends are
// reduced to the addresses from which this host may reply on that peer's behalf, which excludes this host's own
// frontends. FilterPeers does not change reported. After an error, the Frontends in the result are not filtered.
func (c *Config) FilterPeers(facts network.Addrs, reported map[string]reports.Member, log *slog.Logger) (map[string]reports.Member, error) {
	peers := make(map[string]reports.Member, len(reported))
	for id, m := range reported {
		if why := c.whyInvalidPeer(&m); why != "" {
			log.Warn("a peer's report is invalid, so it gets no connections", "peer", id, "node", m.Node, "why", why)
			continue
		}
		peers[id] = m
	}
	c.logSharedFrontends(peers, log)
	return peers, c.limitAliases(facts, peers, log)
}

// logSharedFrontends logs the frontends that several hosts have.
func (c *Config) logSharedFrontends(peers map[string]reports.Member, log *slog.Logger) {
	hosts := make(map[netip.Addr][]string)
	for _, a := range c.Addrs() {
		hosts[a] = []string{c.ID}
	}
	for id, m := range peers {
		for _, a := range sortUnique(slices.Clone(m.Frontends)) {
			hosts[a] = append(hosts[a], id)
		}
	}
	for a, ids := range hosts {
		if len(ids) > 1 {
			slices.Sort(ids)
			log.Info("several hosts list the same address: those that have it are reached by tunnel, and nobody will take it over", "addr", a, "hosts", ids)
		}
	}
}

// limitAliases reduces each peer's Frontends in peers to the addresses that this host may reply from on that peer's
// behalf. It removes those beyond aliasesPerPeer, those that overlap this host's own frontends, and the invalid ones.
func (c *Config) limitAliases(facts network.Addrs, peers map[string]reports.Member, log *slog.Logger) error {
	var all []netip.Addr
	nodes := make(map[netip.Addr]string, len(peers))
	for id, m := range peers {
		all = append(all, m.Frontends...)
		nodes[m.Node.Addr()] = id
	}
	allowed, err := facts.FilterPeerAddrs(sortUnique(all), c.Addrs())
	if err != nil {
		return fmt.Errorf("addresses of peers: %w", err)
	}
	own := c.Addrs()
	limit := aliasesPerPeer(peers)
	for id, m := range peers {
		var problems []string
		limited := slices.Clone(m.Frontends[:min(len(m.Frontends), limit)])
		m.Frontends = slices.DeleteFunc(limited, func(a netip.Addr) bool {
			if subnet.Covered(own, a) || slices.ContainsFunc(own, func(b netip.Addr) bool { return subnet.Covers(a, b) }) {
				return true
			}
			why := c.whyInvalidAlias(facts, &m, a)
			_, isAllowed := slices.BinarySearchFunc(allowed, a, netip.Addr.Compare)
			switch {
			case why != "":
			case !isAllowed:
				why = "it is an address of this host, or its default gateway"
			case nodes[a] != "" && nodes[a] != id:
				why = "it belongs to another host"
			}
			if why != "" {
				problems = append(problems, fmt.Sprintf("%v: %s", a, why))
			}
			return why != ""
		})
		peers[id] = m
		if len(problems) > 0 {
			log.Warn("cannot serve connections for some of a peer's addresses", "peer", id, "addrs", problems)
		}
	}
	return nil
}

// whyInvalidPeer returns why a host cannot be a peer, or "" if it can.
func (c *Config) whyInvalidPeer(m *reports.Member) string {
	at := m.Node.Addr()
	own := c.Node.Addr().Unmap()
	switch {
	case !IsUnicast(at) || at.IsLoopback() || at.Is4() != own.Is4() || at == own:
		return "its address is not usable from this host"
	case m.Node.Port() != c.Node.Port():
		return "its tunnel_port differs from this host's"
	}
	return ""
}

// whyInvalidAlias returns why this host must not reply from a peer's address, or "" if it may. The peer's node
// address has already been verified.
func (c *Config) whyInvalidAlias(facts network.Addrs, m *reports.Member, a netip.Addr) string {
	switch {
	case !a.IsGlobalUnicast():
		return "no client can dial it"
	case len(c.AliasPrefixes) > 0:
		if !slices.ContainsFunc(c.AliasPrefixes, func(p netip.Prefix) bool { return p.Contains(a) }) {
			return "it is outside alias_prefixes"
		}
	case a != m.Node.Addr() && !facts.OnLinkPrefix(a).IsValid():
		return "it is not on a network of this host's services: add its network to alias_prefixes"
	}
	return ""
}
