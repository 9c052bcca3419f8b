package steer

import (
	"net/netip"
	"slices"
	"time"

	"github.com/google/nftables/expr"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// The engine does not see the data of local connections, so rules keep the inner tuples of the connections that wait
// for their server in a set; see datapath.Datapath.CountWaiting.

const (
	// A request gives its element waitTimeout, and the answer shortens that to answeredTimeout. So the elements with
	// more time left are waiting. Deleting an element would make a busy connection ten times slower: the kernel sweeps
	// once a second, and until then all its deleted elements are in one chain of the hash table.
	waitTimeout     = 2250 * time.Millisecond
	answeredTimeout = 100 * time.Millisecond
	// maxWaiting bounds the set, including expired elements that are not swept yet. Further connections are not counted.
	// Anybody can fill the set with forged segments, and a listing holds the Device's lock, so the bound is low.
	maxWaiting = 1 << 13
)

// writeRequests adds the chain that noteRequest leads to.
func (r *ruleset) writeRequests(t *table) {
	t.addChain("requests")
	// If such a segment belongs to no connection, the stack's reset ends its wait.
	isData := is(tcpFlags(header.SYN|header.RST|header.FIN|header.ACK), header.ACK)
	for _, s := range r.Services {
		if s.Proto == dpr.TCP && !r.allPackets {
			t.addRule("requests", isData, toPortOf(s), t.tuple(), updateSet(dynsetUpdate, setWaiting))
		}
	}
}

// noteRequest is the rule for packets on their way to this host's servers. nftables does not know the length of a
// segment's data, so the rule assumes a TCP header with timestamps.
func (f *family) noteRequest() match {
	const timestamps = 12
	length := ipHeader(4, 2) // IPv6's payload length
	limit := uint16(header.TCPLen + timestamps + datapath.MaxControlLen)
	if f == ipv4 {
		length = ipHeader(2, 2) // the total length
		limit += header.IPv4Len
	}
	exceedsLimit := match{&expr.Cmp{Op: expr.CmpOpGt, Register: register, Data: big.AppendUint16(nil, limit)}}
	return slices.Concat(length, exceedsLimit, jump("requests"))
}

// noteAnswer is the rule for packets that leave. An answer may be shorter than TCP's options, but its end has PSH.
func (f *family) noteAnswer() match {
	endsWait := hasAnyFlag(header.PSH | header.FIN | header.RST)
	flow := f.reverseTuple()
	return slices.Concat(endsWait, in(flow, setWaiting), flow, keepInSet(setWaiting, answeredTimeout))
}

// ListWaiting calls each with the server's end of every connection that waits. each must not call the Device.
func (d *Device) ListWaiting(each func(server netip.AddrPort)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i, f := range families {
		if d.released || !d.familyInUse[i].Load() {
			continue
		}
		// A listing fails while the ruleset keeps changing. The next one follows soon.
		_ = f.listElements(d.nft, setWaiting, func(key, attrs []byte) {
			if timeLeft(attrs) > answeredTimeout {
				each(f.parseTuple(key).Dst)
			}
		})
	}
}
