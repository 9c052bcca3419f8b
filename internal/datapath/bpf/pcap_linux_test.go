package bpf

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/captures"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// TestDifferentialCaptures is TestDifferential for each file of the folder CAROM_CAPTURES, which is not part of
// this tree. The servers in them are moved to the host's services.
func TestDifferentialCaptures(t *testing.T) {
	skip.Long(t, "it runs the programs on many packets")
	files := captures.Require(t)
	t.Parallel()
	requireMixedTunnels(t)
	s, seen := newDiffHost(t, 0), coverage{}
	for _, file := range files {
		for i := range s.captureRoles(0) {
			roles := [2]role{s.captureRoles(0)[i], s.captureRoles(1)[i]}
			name := fmt.Sprint(file.Name, ", ", roles[0].name)
			s.play(t, script{name: name, chosen: roles[0].chosen, packets: s.rewriteForRoles(file.Packets, roles), restartOnDifference: true}, seen)
		}
	}
	for _, family := range []string{"IPv4", "IPv6"} {
		for _, what := range []string{"translated to stack", "translated to network", "translated to tunnel", "to tunnel"} {
			require.Greater(t, seen[family+" TCP "+what], 10, "%s segments went %s in both", family, what)
		}
	}
}

func (s *diffHost) captureRoles(family int) []role {
	own := s.host.Addrs()[family]
	return []role{
		{name: "entry host", frontend: own, chosen: tunnelAndBackPeer},
		{name: "serving by L2", frontend: peerAddrs(l2Peer)[family], server: own},
		{name: "serving by tunnel and back", frontend: peerAddrs(tunnelAndBackPeer)[family], server: own, via: tunnelAndBackPeer, andBack: true},
	}
}

// rewriteForRoles returns captured packets as a host gets them in the roles for each family. The end of a flow with the
// lower port is its server. Packets that a test run cannot take are left out.
func (s *diffHost) rewriteForRoles(packets [][]byte, roles [2]role) (all [][]byte) {
	servers := map[netip.Addr]bool{}
	for _, b := range packets {
		if !canRun(b) || len(b) > longestRun-100 {
			continue
		}
		family := map[bool]int{true: 1}[b[0]>>4 == 6]
		r, client := roles[family], s.addrsOf(family).client.Addr()
		e, hasPorts := tupleOf(b)
		src, dst := addrsIn(b)
		isReply := hasPorts && e.from.Port() < e.to.Port() || !hasPorts && servers[src]
		if isReply {
			e = e.reversed()
		}
		servers[e.to.Addr()] = true
		frontend := netip.AddrPortFrom(r.frontend, map[bool]uint16{false: port, true: 1000}[e.proto == uint8(dpr.UDP)])
		e = tuple{e.proto, netip.AddrPortFrom(client, e.from.Port()), frontend}
		var h header.Packet
		isValid := h.Parse(b) == header.OK
		if isValid {
			b = b[:h.Len] // or each padded frame would be a difference, after which all flows are forgotten
		}
		switch {
		case !isValid || !hasPorts && h.FragOffset == 0:
			at := [2]int{16, 24}[family]
			all = append(all, s.request(r, slices.Concat(b[:at], r.frontend.AsSlice(), b[at+dst.BitLen()/8:])))
		case isReply:
			all = append(all, s.reply(r, e.reversed(), withTuple(b, e.reversed())))
		default:
			all = append(all, s.request(r, withTuple(b, e)))
		}
	}
	return all
}
