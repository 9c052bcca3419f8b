package steer

import (
	"net/netip"
	"slices"
	"time"

	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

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
	waitTimeout, answeredTimeout = 2250 * time.Millisecond, 100 * time.Millisecond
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
			t.addRule("requests", isData, ports(2, s.Port, s.PortEnd), t.tuple(false), updateSet(unix.NFT_DYNSET_OP_UPDATE, setWaiting))
		}
	}
}

// noteRequest is the rule for packets on their way to this host's servers. nftables does not know the length of a
// segment's data, so the rule assumes a TCP header with timestamps.
func (f *family) noteRequest() match {
	const timestamps = 12
	length, limit := ipHeader(4, 2), uint16(header.TCPLen+timestamps+datapath.MaxControlLen)
	if f.size == 4 {
		length, limit = ipHeader(2, 2), limit+header.IPv4Len
	}
	return slices.Concat(length, match{&expr.Cmp{Op: expr.CmpOpGt, Register: register, Data: big.AppendUint16(nil, limit)}}, jump("requests"))
}

// noteAnswer is the rule for packets that leave. An answer may be shorter than TCP's options, but its end has PSH.
func (f *family) noteAnswer() match {
	return slices.Concat(isNot(tcpFlags(header.PSH|header.FIN|header.RST), 0), in(f.tuple(true), setWaiting), f.tuple(true),
		match{&expr.Dynset{Operation: unix.NFT_DYNSET_OP_UPDATE, SetName: setWaiting, SrcRegKey: register, Timeout: answeredTimeout}})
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
			if left := findAttr(attrs, unix.NFTA_SET_ELEM_EXPIRATION); len(left) == 8 && big.Uint64(left) > uint64(answeredTimeout.Milliseconds()) {
				each(f.parseTuple(key).Dst)
			}
		})
	}
}
