package node

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/inspect/status"
)

// listCommon returns the settings that all hosts should have alike, for the doctor to compare. It leaves out Cluster and
// Keys, since hosts that differ in these do not talk to each other.
func (c *Config) listCommon() []status.CommonSetting {
	list := []status.CommonSetting{
		{Key: "period", Value: c.Period.String(), Required: true},
		{Key: "tunnel_port", Value: fmt.Sprint(c.TunnelPort), Required: true},
		{Key: "report_port", Value: fmt.Sprint(c.ReportPort), Required: true},
		{Key: "takeover", Value: yesOrNo(!c.NoTakeover), Required: true},
		{Key: "move", Value: yesOrNo(c.MoveAddr != nil), Required: true},
		{Key: "takeover_limit", Value: c.TakeoverLimit.String()},
		{Key: "alias_prefixes", Value: formatSet(c.AliasPrefixes)},
	}
	for i := range c.Services {
		s := &c.Services[i]
		protocol := strings.ToLower(s.Proto.String())
		if s.QUIC {
			protocol = "quic"
		}
		ports := formatPorts(s.Ports())
		list = append(list, []status.CommonSetting{
			{Key: fmt.Sprintf("the name of the service at %s port %s", protocol, ports), Value: s.Name},
			{Service: s.Name, Key: "protocol", Value: protocol, Required: true},
			{Service: s.Name, Key: "port", Value: ports, Required: true},
			// A host in a dry run ignores the bindings, and serves clients whose sessions are elsewhere.
			{Service: s.Name, Key: "the dry run (policy: stay)", Value: onOrOff(s.isDryRun()), Required: s.Persistence > 0},
			{Service: s.Name, Key: "persistence", Value: s.Persistence.String()},
			{Service: s.Name, Key: "direct", Value: formatSet(s.Direct)},
			{Service: s.Name, Key: "backup", Value: fmt.Sprint(s.Backup)},
			{Service: s.Name, Key: "balance_peers", Value: yesOrNo(s.BalancePeers)},
			{Service: s.Name, Key: "refuse_if_none_healthy", Value: yesOrNo(s.RefuseIfNoneHealthy)},
		}...)
	}
	return list
}

func yesOrNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

func onOrOff(b bool) string {
	if b {
		return "on"
	}
	return "off"
}

// formatSet returns the same text for all orders of a list.
func formatSet[T fmt.Stringer](list []T) string {
	var words []string
	for _, x := range list {
		words = append(words, x.String())
	}
	slices.Sort(words)
	return fmt.Sprint(slices.Compact(words))
}

// formatPorts returns the same text for all ways to write a set of ports. It sorts ranges in place.
func formatPorts(ranges []PortRange) string {
	slices.SortFunc(ranges, func(a, b PortRange) int { return cmp.Compare(a.First, b.First) })
	var joined []PortRange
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
