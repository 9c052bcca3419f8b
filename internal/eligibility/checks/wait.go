package checks

import (
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/node/spec"
)

// A Wait says how long the new flows of a service that needs the router are dropped when there is none. Afterwards the
// kernel treats them as it would without carom.
type Wait uint8

// The lengths of a wait.
const (
	FullWait  Wait = iota // flow.MaxRestartTime
	BriefWait             // flow.BriefWait
	NoWait
)

// chooseWait is the rule for who waits for the next router. TestWhoWaitsForTheNextRouter has the cases with real
// hosts, and TestBrokenServerKeepsTheFullWait those of a failing check.
//
// A dropped packet tells a client nothing, while a refusal sends it to its next address at once. So a wait helps only if
// the router is soon back, as that of the command is, or if the client has no better place to go. A program may stay away
// for long, so its clients wait for one retransmission, which covers a quick restart.
//
// The kernel drops the packets of direct clients, too. But nobody waits if the router would have given all clients to
// this host anyway, as in a dry run or if no peer can serve, unless it might have refused or queued them.
func (f *Facts) chooseWait(s *spec.Service, self *eligibility.Host, decision *eligibility.Decision) Wait {
	endsWithProgram := slices.Contains(f.EndWithProgram, s.Name)
	mayBeWrongServer := bindsClients(s) || s.MaxConnections > 0 || len(s.Backup) > 0 || self.Weight == 0
	// A server that still listens refuses nobody, however broken it is.
	failsOwnCheck := s.Check != nil && (self.Check == eligibility.CheckFails || self.Check == eligibility.CheckTimesOut)
	mustGetNobody := !endsWithProgram && (s.RefuseIfNoneHealthy || failsOwnCheck)
	isPlainUDP := s.Proto == dpr.UDP && s.Check == nil && !s.RefuseIfNoneHealthy
	switch {
	case !f.IsEmbedded, mayBeWrongServer, mustGetNobody, f.sharesAddr(s):
		return FullWait
	case isPlainUDP && endsWithProgram && decision.Reason == eligibility.Unhealthy:
		// A datagram that waits is lost, and its client may take many seconds to repeat it. But an operator who has drained
		// the host expects that a quick restart refuses nobody. And a server with a check may have to warm up, for which the
		// next router holds clients only if they have waited.
		return NoWait
	}
	return BriefWait
}

// sharesAddr reports whether a peer has one of the service's addresses, too. The clients of that address know no other.
func (f *Facts) sharesAddr(s *spec.Service) bool {
	return slices.ContainsFunc(f.Cluster.Peers, func(p cluster.Peer) bool {
		return slices.ContainsFunc(f.Own.Shared(p.Member), func(a netip.Addr) bool { return slices.Contains(s.Addrs, a) })
	})
}
