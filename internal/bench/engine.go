package main

import (
	"encoding/binary"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/lb"
)

// engine feeds packets to a dpr.Engine in batches. Several may share the same one.
type engine struct {
	*dpr.Engine
	pkts     []dpr.Packet
	filled   int // of pkts
	template []byte
	now      time.Time
}

var (
	benchClient   = netip.MustParseAddrPort("10.0.0.1:40000")
	benchFrontend = netip.MustParseAddrPort("198.51.100.1:80")
)

// peerNames are the hosts of the cluster for new flows. This host is h0.
var peerNames = []string{"h1", "h2", "h3", "h4", "h5", "h6", "h7", "h8", "h9"}

// firstPeerPolicy sends every flow to the first peer.
type firstPeerPolicy struct{}

func (firstPeerPolicy) Build(*lb.Snapshot) lb.Picker { return firstPeerPolicy{} }
func (firstPeerPolicy) Pick(lb.Flow, time.Duration) lb.Choice {
	return lb.Choice{Action: lb.Redirect, Host: 1}
}

func packetTemplate(flags dprtest.Flags, payload int) []byte {
	return dprtest.TCP(benchClient, benchFrontend, dprtest.Options{Flags: flags, Seq: 1, Payload: make([]byte, payload)})
}

// newEngine returns an engine with room for this many flows.
func newEngine(maxFlows int, policy lb.Policy) (*engine, error) {
	e, err := dpr.New(dpr.Config{
		MaxFlows: maxFlows,
		Services: []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: []netip.Addr{benchFrontend.Addr()}}},
	})
	if err != nil {
		return nil, err
	}
	var peers []dpr.Peer
	snap := &lb.Snapshot{Hosts: []lb.Host{{ID: "h0", Weight: 1, Flags: lb.Local}}}
	for _, name := range peerNames {
		peers = append(peers, dpr.Peer{Name: name})
		snap.Hosts = append(snap.Hosts, lb.Host{ID: name, Weight: 1})
	}
	if err := e.Control().SetPeers(peers); err != nil {
		return nil, err
	}
	if err := e.Control().SetSnapshot("web", policy, snap, time.Now()); err != nil {
		return nil, err
	}
	return (&engine{Engine: e, now: time.Now()}).withBatches(32, dprtest.SYN), nil
}

// withBatches returns another feeder for the same engine.
func (e *engine) withBatches(n int, flags dprtest.Flags) *engine {
	return &engine{Engine: e.Engine, pkts: dpr.NewPackets(n, 256), template: packetTemplate(flags, 24), now: e.now}
}

// fill establishes flows, all redirected.
func (e *engine) fill(flows int) {
	for _, flags := range []dprtest.Flags{dprtest.SYN, dprtest.ACK} {
		f := e.withBatches(32, flags)
		var batch [32]uint32
		for at := 0; at < flows; at += 32 {
			for k := range batch {
				batch[k] = uint32(min(at+k, flows-1))
			}
			f.run(&batch)
		}
	}
}

// setClientAddr writes the flow's number into the client's address. It corrects the checksums of a SYN, which the
// engine verifies.
func setClientAddr(pkt []byte, flow uint32) {
	if header.TCP(pkt[header.IPv4Len:]).Flags() != header.SYN {
		binary.BigEndian.PutUint32(pkt[12:], 10<<24|flow)
		return
	}
	header.RewriteTCP(pkt, header.IPv4Len, &header.PackedTuple{
		Src: [2]uint64{0, 0xffff<<32 | 10<<24 | uint64(flow)}, Dst: header.AddrWords(new(benchFrontend.Addr().As16())),
		SrcPort: benchClient.Port(), DstPort: benchFrontend.Port(),
	}, false)
}

func (e *engine) run(flows *[32]uint32) {
	for _, f := range flows {
		p := &e.pkts[e.filled]
		p.Off, p.Peer, p.Len = dpr.Headroom, 0, copy(p.Buf[dpr.Headroom:], e.template)
		setClientAddr(p.Bytes(), f)
		e.filled++
		if e.filled == len(e.pkts) {
			e.Process(e.pkts, e.now)
			e.filled = 0
		}
	}
}

// flowOpener opens a new flow with each packet, and ignores the contest's order.
type flowOpener struct {
	*engine
	next uint32
}

func (o *flowOpener) run(flows *[32]uint32) {
	var fresh [32]uint32
	for i := range flows {
		o.next++
		fresh[i] = o.next & 0xffffff // fits into the client's address
	}
	o.engine.run(&fresh)
}
