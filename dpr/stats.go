package dpr

import (
	"sync/atomic"

	"github.com/carom-dpr/carom/internal/flowtable"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A Reason says why a packet was dropped.
type Reason uint8

// The engine's own reasons. Lower numbers are reasons for malformed packets; Reasons lists
// all.
const (
	// NotService: a peer sent a packet that is for no service of this host.
	NotService Reason = 14 + iota
	// HopLimit: the TTL or hop limit is used up.
	HopLimit
	// TooBig: the packet does not fit the tunnel, and no ICMP error could be sent because
	// of Config.ErrorsPerSecond.
	TooBig
	// Refused: the policy refused the flow, and no reset could be sent.
	Refused
	// FragmentLost: a fragment from a peer has waited in vain for the first one of its datagram, which alone has
	// ports, or there was no room for a fragment until Engine.TakeDeferred was called.
	FragmentLost
	// NoChecksum: a UDP datagram over IPv6 has no checksum (RFC 8200, section 8.1).
	NoChecksum
	// Unsolicited: a peer sent a reply for a flow that it does not serve for this host.
	Unsolicited
	// NoNATEntry: a packet needed translation, and its flow has no entry, or it cannot be translated.
	NoNATEntry
	// Redispatched: the packet's SYN goes to another host. It is the first host's reset, or a client's ACK that came early.
	Redispatched
	// BadChecksum: a client's SYN has a wrong checksum. The serving host's stack checks those of all other packets.
	BadChecksum

	numReasons
)

// This compiles only if the engine's reasons begin where the parser's end.
var _ [NotService]struct{} = [header.NumReasons]struct{}{}

// String returns the reason in lower-case words joined by hyphens, for use as a label of
// metrics.
func (r Reason) String() string {
	switch r {
	case NotService:
		return "not-service"
	case HopLimit:
		return "hop-limit"
	case TooBig:
		return "too-big"
	case Refused:
		return "refused"
	case FragmentLost:
		return "fragment-lost"
	case NoChecksum:
		return "no-checksum"
	case Unsolicited:
		return "unsolicited"
	case NoNATEntry:
		return "no-nat-entry"
	case Redispatched:
		return "redispatched"
	case BadChecksum:
		return "bad-checksum"
	}
	return header.Reason(r).String()
}

// Reasons lists all reasons for which a packet can be dropped.
func Reasons() []Reason {
	var list []Reason
	for r := Reason(header.OK) + 1; r < numReasons; r++ {
		list = append(list, r)
	}
	return list
}

// The counters of a batch: first the verdicts, then these, then the reasons.
const (
	fromUplink = int(numVerdicts) + iota
	peerGone
	tableFull
	unknownFlow
	errorsSent
	resetsSent
	portsChanged
	heldPackets
	flowsRelayed
	redispatched
	firstReason
	numCounters = firstReason + int(numReasons)
)

type counters [numCounters]atomic.Uint64

// stripedCounters hold several copies of the engine's counters. Batches that run at the same time mostly add to
// different copies, on cache lines that no other processor writes to.
type stripedCounters [8]struct {
	_ [cacheLine]byte
	counters
	_ [cacheLine]byte
}

// cacheLine is the distance, in bytes, that prevents false sharing: two lines, since x86
// fetches them in pairs.
const cacheLine = 128

// total returns the sum of a counter.
func (t *stripedCounters) total(counter int) (sum uint64) {
	for i := range t {
		sum += t[i].counters[counter].Load()
	}
	return sum
}

// serviceCounters counts decisions, each once per flow.
type serviceCounters struct {
	served, redirectedOut, redirectedIn, refused atomic.Uint64
}

// Stats is what an engine has counted since it was made.
type Stats struct {
	// Verdicts counts packets by verdict.
	Verdicts map[Verdict]uint64
	// Drops counts dropped packets by reason.
	Drops map[Reason]uint64
	// FromPeers counts the packets that came from an uplink.
	FromPeers uint64
	// PeerGone counts flows whose peer was gone when their next packet came.
	PeerGone uint64
	// TableFull counts new flows for which the table had no room: they are served here.
	TableFull uint64
	// Unknown counts TCP packets that open no connection and belong to no known flow.
	Unknown uint64
	// Errors counts the ICMP errors and resets that the engine made. Resets counts those of
	// them that ended connections whose peer was gone.
	Errors, Resets uint64
	// PortsChanged counts the flows that got another client port, since theirs was taken.
	PortsChanged uint64
	// Held counts packets of unknown connections that were dropped so that their senders repeat them.
	Held uint64
	// Relayed counts the connections that became Relayed since their clients repeated a SYN. Redispatched counts
	// the SYNs that went to another host after one had refused them or stayed silent.
	Relayed, Redispatched uint64
	// Flows counts flows by state. The numbers for flows that are offloaded to the kernel are a second old or more.
	Flows map[FlowState]int
	// Services counts decisions by service name.
	Services map[string]ServiceStats
	// Open counts the open flows that were redirected to each peer, by host ID and service name.
	Open map[string]map[string]int
}

// ServiceStats counts a service's flows since the engine was made.
type ServiceStats struct {
	// Served counts new flows that this host chose to serve, RedirectedOut those that it redirected to peers, and
	// Refused those that the policy refused.
	Served, RedirectedOut, Refused uint64
	// RedirectedIn counts new flows that peers redirected to this host.
	RedirectedIn uint64
}

// Stats returns the counters. They are read one after another while packets are processed,
// so sums may be slightly off.
func (e *Engine) Stats() Stats {
	s := Stats{
		Verdicts:     make(map[Verdict]uint64, numVerdicts),
		Drops:        make(map[Reason]uint64, numReasons),
		FromPeers:    e.stats.total(fromUplink),
		PeerGone:     e.stats.total(peerGone),
		TableFull:    e.stats.total(tableFull),
		Unknown:      e.stats.total(unknownFlow),
		Errors:       e.stats.total(errorsSent),
		Resets:       e.stats.total(resetsSent),
		PortsChanged: e.stats.total(portsChanged),
		Held:         e.stats.total(heldPackets),
		Relayed:      e.stats.total(flowsRelayed),
		Redispatched: e.stats.total(redispatched),
		Flows:        make(map[FlowState]int, numStates),
		Services:     make(map[string]ServiceStats),
		Open:         make(map[string]map[string]int),
	}
	for v := range numVerdicts {
		s.Verdicts[v] = e.stats.total(int(v))
	}
	for _, r := range Reasons() {
		s.Drops[r] = e.stats.total(firstReason + int(r))
	}
	for state := range numStates {
		s.Flows[state] = e.table.Count(flowtable.Class(state)) + int(e.offloadSweep.last[state].Load())
	}
	e.view.Load().addTo(&s)
	return s
}

func (v *view) addTo(s *Stats) {
	for _, service := range v.services {
		if service == nil {
			continue
		}
		c := &service.count
		s.Services[service.Name] = ServiceStats{
			Served:        c.served.Load() + uint64(service.local.QuotaUsed.Load()),
			RedirectedOut: c.redirectedOut.Load() + uint64(service.local.PortReuses.Load()),
			Refused:       c.refused.Load(),
			RedirectedIn:  c.redirectedIn.Load() + uint64(service.local.RedirectedIn.Load()),
		}
		for slot := range v.peers {
			p := &v.peers[slot]
			if p.id == 0 {
				continue
			}
			if s.Open[p.name] == nil {
				s.Open[p.name] = make(map[string]int)
			}
			s.Open[p.name][service.Name] = int(p.count[service.index].total())
		}
	}
}
