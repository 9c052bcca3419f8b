package main

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/songgao/water"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/gossip"
)

// A routerRole is carom's router on a host.
type routerRole struct {
	ID       string
	Addr     netip.Addr
	Dialled  []netip.Addr     `json:",omitempty"` // by default Addr
	Peers    []netip.AddrPort // where reports go
	Away     bool             // hand all connections to a peer, instead of none
	MaxFlows int              `json:",omitempty"`
	Spread   bool             `json:",omitempty"` // hand connections to all hosts in turn
	Pin      string           `json:",omitempty"` // the host's folder in a BPF file system
	Ahead    time.Duration    `json:",omitempty"` // how much the host's clock is ahead
	Gossip   bool             `json:",omitempty"` // reports travel by gossip
	Guard    bool             `json:",omitempty"` // only run the guard for a booting host
	Policy   string           `json:",omitempty"` // as in policies.Parse, instead of Away and Spread
	Weight   *int             `json:",omitempty"`
	Period   time.Duration    `json:",omitempty"`
	User     *userRouter      `json:",omitempty"` // instead of the BPF datapath
}

const reportPort = 6082

// clusterKey is the cluster's key. With it, measurements include the cost of authentication.
var clusterKey = loadinfo.Key{ID: 1, Secret: []byte("a key of the bench's own, 32 byte")}

func (r *routerRole) play(ctx context.Context) error {
	var policy lb.Policy = policies.Stay{}
	if r.Away {
		policy = away{}
	}
	if r.Spread {
		policy = &policies.RoundRobin{}
	}
	if r.Policy != "" {
		var err error
		if policy, err = policies.Parse(r.Policy); err != nil {
			return err
		}
	}
	cfg := node.Config{
		Weight: r.Weight, Period: r.Period, Datapath: node.BPF,
		ID:   r.ID,
		Addr: r.Addr,
		Services: []node.Service{
			{Name: "tcp", Port: httpPort, PortEnd: bulkPort, Addrs: r.Dialled, Policy: policy},
			{Name: "udp", Proto: dpr.UDP, Port: udpPort, Addrs: r.Dialled, Policy: policy},
		},
		Peers:    r.Peers,
		Keys:     []loadinfo.Key{clusterKey},
		MaxFlows: r.MaxFlows,
		Logger:   slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError})),
	}
	cfg.Pin, cfg.NoPin = r.Pin, r.Pin == ""
	if r.Ahead != 0 {
		cfg.Peers, cfg.Transport = nil, r.reportAhead
	}
	if r.Gossip {
		cfg.Peers, cfg.Transport = nil, gossip.Via(r.seeds()...)
	}
	if r.Guard {
		return node.SuppressResets(cfg, time.Minute)
	}
	if r.User != nil {
		cfg.Datapath = node.Userspace
	}
	if r.User != nil && r.User.Water {
		tun, err := water.New(water.Config{DeviceType: water.TUN})
		if err != nil {
			return err
		}
		cfg.TUN = tun
	}
	n, err := node.Open(cfg)
	if err != nil {
		return err
	}
	printViews(ctx, n)
	if r.Policy == "" && (r.User == nil || !r.Away) {
		say(message{Ready: true})
		return n.Run(ctx)
	}
	var waiting sync.WaitGroup
	defer waiting.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	waiting.Go(func() { r.awaitPeers(ctx, n) })
	return n.Run(ctx)
}

// awaitPeers prints that the router is ready once it can hand connections to all others, in user space by the
// way that is to be measured.
func (r *routerRole) awaitPeers(ctx context.Context, n *node.Node) {
	for ctx.Err() == nil {
		up, reached := 0, 0
		var s node.Status
		if len(n.Table().Members(time.Now())) == len(r.Peers) { // a status costs much more
			s = n.Status()
		}
		for _, m := range s.Members {
			if m.State == loadinfo.Up {
				up++
			}
			if slices.ContainsFunc(s.Paths[m.ID], func(p node.PathStatus) bool {
				return p.OK && p.Service == "tcp" && (r.User == nil || p.Mode == r.User.Way)
			}) {
				reached++
			}
		}
		if up == len(r.Peers) && reached == len(r.Peers)-1 {
			say(message{Ready: true})
			return
		}
		select {
		case <-time.After(time.Duration(max(len(r.Peers), 5)) * 10 * time.Millisecond):
		case <-ctx.Done():
		}
	}
}

// seeds returns the hosts through which gossip finds the others: all.
func (r *routerRole) seeds() (list []string) {
	for _, p := range r.Peers {
		list = append(list, p.String())
	}
	return list
}

// reportAhead sends reports like a host whose clock is ahead. This affects only the boot time in reports.
func (r *routerRole) reportAhead(host loadinfo.TransportConfig) (loadinfo.Transport, error) {
	conn, err := loadinfo.Listen(host.Addr)
	if err != nil {
		return nil, err
	}
	others := slices.DeleteFunc(slices.Clone(r.Peers), func(p netip.AddrPort) bool { return p.Addr() == r.Addr })
	return loadinfo.NewBroadcaster(loadinfo.BroadcasterConfig{Table: host.Table, Conn: &skewedConn{conn, r.Ahead, host.Keys}, To: others, Keys: host.Keys})
}

type skewedConn struct {
	loadinfo.PacketConn
	ahead time.Duration
	keys  *loadinfo.Keyring
}

func (c *skewedConn) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	r, err := loadinfo.ParseReport(b, c.keys)
	if err != nil {
		return 0, err
	}
	r.Incarnation += uint64(c.ahead)
	if b, err = r.Append(nil, c.keys); err != nil {
		return 0, err
	}
	return c.PacketConn.WriteToUDPAddrPort(b, to)
}

// away sends all connections to the first eligible peer.
type away struct{}

func (away) Build(s *lb.Snapshot) lb.Picker {
	for i := range s.Hosts {
		if !s.Hosts[i].IsLocal() && s.Hosts[i].Eligible() {
			return to(i)
		}
	}
	return policies.Stay{}.Build(s)
}

// to is the index of the host that gets all connections.
type to int

func (t to) Pick(lb.Flow, time.Duration) lb.Choice {
	return lb.Choice{Action: lb.Redirect, Host: int(t)}
}

// addCarom adds carom as a world's forwarder, with a router on the entry host and one on the server's. The
// latter serves all connections. Without away the entry host serves, and has the only router.
func addCarom(w *testbed, away bool, maxFlows int) error {
	hosts := []*host{w.entry, w.server}
	if !away {
		hosts = hosts[:1]
	}
	var reports []netip.AddrPort
	for _, h := range hosts {
		reports = append(reports, netip.AddrPortFrom(h.Addr4(), reportPort))
	}
	for i, h := range hosts {
		c, err := startRole(h.Host, "carom", role{Cgroup: h.cgroup, program: w.baseline, Router: &routerRole{
			ID: fmt.Sprintf("h%d", i+1), Addr: h.Addr4(), Peers: reports, Away: away && i == 0, MaxFlows: maxFlows, User: w.user,
		}})
		if err != nil {
			return err
		}
		w.forwarder = append(w.forwarder, c)
	}
	for _, c := range w.forwarder {
		if err := c.awaitReady(w.ctx); err != nil {
			return err
		}
	}
	return nil
}
