package doctor

import (
	"fmt"
	"strings"
)

// A Presence says whether a peer is there.
type Presence string

const (
	peerIsOn          Presence = "on"
	peerIsUnreachable Presence = "unreachable"
)

// A Reply is what the machine of a silent peer does with a ping, which is a TCP connection to its control channel.
type Reply int

// The replies.
const (
	// NoReply means that the machine may be off.
	NoReply Reply = iota
	// OnlyARP means that it replies to ARP or neighbour discovery, but drops the ping.
	OnlyARP
	// Refused means that its kernel refuses the ping, since no router runs there.
	Refused
	// Accepted means that a router listens there.
	Accepted
)

// MergeUnreachable takes the findings of all hosts, and leaves only one about each host that some find unreachable, that
// none finds on, and that has no findings of its own. Hosts that are not its failover peers may have no verdict yet,
// and then they suspect firewalls and keys.
func MergeUnreachable(list []Finding) []Finding {
	unreachableFrom := make(map[string][]string)
	isOn := make(map[string]bool)
	for _, f := range list {
		isOn[f.Host] = true // it has responded with this finding
		switch f.Presence {
		case peerIsOn:
			isOn[f.Peer] = true
		case peerIsUnreachable:
			unreachableFrom[f.Peer] = append(unreachableFrom[f.Peer], f.Host)
		}
	}

	merged := make([]Finding, 0, len(list))
	for _, f := range list {
		from := unreachableFrom[f.Peer]
		switch {
		case len(from) == 0, isOn[f.Peer]:
			merged = append(merged, f)
		case f.Presence == peerIsUnreachable && f.Host == from[0]:
			f.Text = describeUnreachable(f.Peer, from...)
			merged = append(merged, f)
		}
	}
	return merged
}

func describeUnreachable(id string, from ...string) string {
	return fmt.Sprintf("%s is unreachable from %s: it is switched off, or cut off from the network; %s", id, strings.Join(from, ", "), ForgetHint(id))
}
