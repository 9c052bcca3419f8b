package inspect

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/inspect/choices"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A Stop answers two questions about a host: whether its server may be restarted, and whether its machine may be
// switched off. The command's router may be restarted at any time.
type Stop struct {
	// Remaining says which connections and bound clients a drain still waits for. If it is empty, the server may be restarted.
	Remaining string `json:"remaining"`

	MayStop    bool   `json:"may_stop"`    // the machine may be switched off
	WouldBreak int    `json:"would_break"` // the connections that would break then
	Why        string `json:"why"`         // the reason for MayStop
}

// viewStop returns the Stop of this host.
func viewStop(s *status.Status) Stop {
	served := s.Conns.Served
	forwarded := s.Conns.Redirected
	hasPeer := slices.ContainsFunc(s.Members, func(m reports.Member) bool { return !m.Local && m.State == reports.Up })
	isNeeded := s.NoStandby.Why != "" // the clients that it redirects would lose their connections without it
	// A host that has stopped redirecting has left DNS, probably for good, and nobody takes over from a retired host.
	isLeaving := s.Drain.NoRedirects
	shouldRedirectAll := s.Drain.NoNewFlows && !isLeaving

	stranded := listServicesWithoutPeer(s)
	strandedAddrs := listAddrsWithoutPeer(s)
	bound := 0
	for _, service := range s.Services {
		bound += service.BoundClients
	}

	view := Stop{WouldBreak: served}
	if isNeeded || isLeaving || s.ResetsAtStop {
		view.WouldBreak += forwarded
	}
	switch {
	case forwarded > 0 && s.ResetsAtStop:
		view.Remaining = fmt.Sprintf("it serves %s and forwards %d more, which end when its program stops", choices.FormatConns(served), forwarded)
	case forwarded > 0 && isLeaving:
		view.Remaining = fmt.Sprintf("it serves %s and still forwards %d", choices.FormatConns(served), forwarded)
	case shouldRedirectAll && hasDryRun(s):
		view.Remaining = "it still gets the clients that dial it, since its policy is stay"
	case shouldRedirectAll && len(stranded) > 0:
		view.Remaining = fmt.Sprintf("it still gets the clients of %s that dial it, since no peer can serve them", strings.Join(stranded, " and "))
	case shouldRedirectAll && len(strandedAddrs) > 0:
		view.Remaining = fmt.Sprintf("it still gets the clients of %s, since no peer serves them: "+
			"serve such an address or port on a peer, or take it out of the service", strings.Join(strandedAddrs, " and "))
	case bound == 1:
		view.Remaining = fmt.Sprintf("it serves %s, and 1 client is bound to it", choices.FormatConns(served))
	case bound > 1:
		view.Remaining = fmt.Sprintf("it serves %s, and %d clients are bound to it", choices.FormatConns(served), bound)
	case served > 0:
		view.Remaining = "it serves " + choices.FormatConns(served)
	}

	switch {
	case isLeaving:
		view.MayStop = view.Remaining == ""
		view.Why = cmp.Or(view.Remaining, "no connection needs it")
	case !hasPeer:
		view.Why = "no other host is up to take its connections"
	case isNeeded: // even without connections, since clients go on dialling it
		view.Why = fmt.Sprintf("it serves %s and forwards %d, and %s; first %s, and then %s",
			choices.FormatConns(served), forwarded, s.NoStandby.String(), s.NoStandby.HowToLeave(), howToKeep(s))
	case view.Remaining != "":
		view.Why = view.Remaining
	default:
		view.MayStop = true
		view.Why = "no connection needs it"
	}
	return view
}

// howToKeep names the last step before a host is switched off. A drain with --keep refuses to move bound clients.
func howToKeep(s *status.Status) string {
	if len(listServicesWithBoundClients(s)) > 0 {
		return "drain it until its bound clients have left, and at last with --keep"
	}
	return "drain it with --keep"
}

// remainingOf returns Stop.Remaining for the drain of one service. That waits like the drain of a host which has no other
// service. What the host forwards counts only if the restart of its server would reset that.
func remainingOf(s *status.Status, name string) string {
	service := s.Services[name]
	if !s.ServiceDrains[name].NoNewFlows {
		return ""
	}
	alone := status.Status{
		Drain:    s.ServiceDrains[name],
		Services: map[string]status.ServiceState{name: service},
		Conns:    status.Conns{Served: service.Conns, Redirected: s.Conns.Redirected},

		ResetsAtStop: s.ResetsAtStop,
	}
	return viewStop(&alone).Remaining
}

// peersTakeClients reports whether a service's drain has nothing to wait for but open connections.
func peersTakeClients(s *status.Status, name string) bool {
	service := s.Services[name]
	drains := s.Drain.NoNewFlows || s.ServiceDrains[name].NoNewFlows
	canRedirect := s.DatapathStats.Blocked == "" && s.DatapathStats.Firewall.Unusable == ""
	redirects := !s.Drain.NoRedirects && service.DryRun == nil && canRedirect
	peersServeAll := !service.NoUsablePeer && len(service.OnlyServedHere) == 0 && service.LonePort == 0
	return drains && redirects && peersServeAll && service.BoundClients == 0
}

// listServicesWithoutPeer returns the services whose clients only this host can serve.
func listServicesWithoutPeer(s *status.Status) (names []string) {
	for _, name := range slices.Sorted(maps.Keys(s.Services)) {
		if s.Services[name].NoUsablePeer {
			names = append(names, name)
		}
	}
	return names
}

// listAddrsWithoutPeer returns phrases such as "web at 2001:db8::1", for the addresses and ports that only this host serves.
func listAddrsWithoutPeer(s *status.Status) (phrases []string) {
	for _, name := range slices.Sorted(maps.Keys(s.Services)) {
		for _, a := range s.Services[name].OnlyServedHere {
			phrases = append(phrases, fmt.Sprintf("%s at %v", name, a))
		}
		if port := s.Services[name].LonePort; port != 0 {
			phrases = append(phrases, fmt.Sprintf("%s at port %d", name, port))
		}
	}
	return phrases
}

// hasDryRun reports whether a service has the policy stay, with which even a draining host redirects nothing.
func hasDryRun(s *status.Status) bool {
	for _, service := range s.Services {
		if service.DryRun != nil {
			return true
		}
	}
	return false
}
