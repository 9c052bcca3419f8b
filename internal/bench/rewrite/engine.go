package rewrite

import (
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// An engine has a clock that runs only while it works, at about the real speed. Otherwise all flows would be due
// for renewal after each of the other contestants' turns.
type engine struct {
	*dpr.Engine
	now time.Time
}

func (e *engine) translate(pkts []dpr.Packet) {
	e.now = e.now.Add(time.Microsecond)
	e.Process(pkts, e.now)
}

// openEngine returns an engine with the network's flows, and notes there which servers and ports they got.
func openEngine(n *network) (*engine, error) {
	cfg := dpr.Config{MaxFlows: n.Flows + n.Flows/4}
	own, peers := n.addr(thisHost), []dpr.Peer{{
		Name: "entry", Mode: dpr.L2, Addrs: []netip.Addr{n.addr(frontend)},
		Counterparts: []dpr.Counterpart{{Service: "web", Frontend: n.addr(frontend), Local: n.addr(thisHost)}},
	}}
	hosts := []lb.Host{{ID: "here", Flags: lb.Local | lb.Draining}}
	if n.Backend {
		cfg.NAT = dpr.NAT{Sources: []netip.Addr{n.addr(thisHost)}, First: 1024, Last: 65535}
		own, peers = n.addr(frontend), nil
		for i := range uint32(servers) {
			at := n.at(firstServer+i, backendPort)
			peers = append(peers, dpr.Peer{Name: at.String(), MTU: Long, Servers: map[string][]netip.AddrPort{"web": {at}}})
			hosts = append(hosts, lb.Host{ID: at.String(), Weight: 1})
		}
	}
	cfg.Services = []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: servicePort, Addrs: []netip.Addr{own}}}
	inner, err := dpr.New(cfg)
	if err != nil {
		return nil, err
	}
	e := &engine{inner, time.Now()}
	if err := errors.Join(e.SetPeers(peers), e.SetSnapshot("web", &policies.RoundRobin{}, &lb.Snapshot{Hosts: hosts}, e.now)); err != nil {
		return nil, errors.Join(err, e.Close())
	}
	n.sendHandshakes(Batch, func(pkts []dpr.Packet, first int, flags dprtest.Flags) {
		if flags != dprtest.SYN|dprtest.ACK { // it changes nothing, and takes time
			e.Process(pkts, e.now)
		}
		for i := 0; i < len(pkts) && n.Backend && flags == dprtest.SYN; i++ {
			f, b := &n.flows[first+i], pkts[i].Bytes()
			f.server, f.port = be.Uint32(b[n.l4-4:]), be.Uint16(b[n.l4:])
		}
	})
	if got := e.Stats().Flows[dpr.Established]; got != n.Flows {
		return nil, errors.Join(fmt.Errorf("the engine has only %d flows", got), e.Close())
	}
	return e, nil
}
