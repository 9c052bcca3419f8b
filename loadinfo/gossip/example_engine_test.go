package gossip_test

import (
	"context"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/dprtest"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/gossip"
)

var www = netip.MustParseAddrPort("192.0.2.1:80")

// join makes the engine a host of a cluster until ctx ends, and returns the address at which
// it gossips. The engine counts connections, the table and gossip exchange the counts, and the
// policy chooses by them.
func join(ctx context.Context, running *sync.WaitGroup, engine *dpr.Engine, id string, seeds ...string) string {
	table := loadinfo.NewTable(loadinfo.TableConfig{Live: engine.Live, HoldDown: loadinfo.NoHoldDown})
	check(table.SetSelf(loadinfo.Self{ID: id, Services: []loadinfo.LocalService{{Name: "www", Conns: engine.Live("", "www")}}}))
	keys, err := loadinfo.NewKeyring(loadinfo.Key{ID: 1, Secret: []byte("of all hosts of this cluster")})
	check(err)
	conn, listener, err := gossip.Listen(netip.MustParseAddrPort("127.0.0.1:0"))
	check(err)
	g, err := gossip.New(gossip.Config{Table: table, Conn: conn, Listener: listener, Seeds: seeds, Keys: keys})
	check(err)

	changes, unsubscribe := table.Subscribe()
	running.Go(func() { check(g.Run(ctx)) })
	running.Go(func() {
		defer unsubscribe()
		for {
			select {
			case <-ctx.Done():
				return
			case <-changes:
			}
			now := time.Now()
			var peers []dpr.Peer
			for _, m := range table.Members(now) {
				if !m.Local && m.State != loadinfo.Down {
					peers = append(peers, dpr.Peer{Name: m.ID, Node: m.Node})
				}
			}
			check(engine.SetPeers(peers)) // they have their IDs now, as an uplink's SetPeers wants them
			check(engine.SetSnapshot("www", policies.LeastConnections{}, table.Snapshot("www", now), now))
		}
	})
	return conn.LocalAddr().String()
}

// An engine, a policy and gossip make a cluster without package node. Here the packets are made
// up; a dpr.Router would read them from a device, and send those for peers through an uplink.
func Example_engine() {
	cfg := dpr.Config{Services: []dpr.Service{{Name: "www", Proto: dpr.TCP, Port: www.Port(), Addrs: []netip.Addr{www.Addr()}}}}
	busy, err := dpr.New(cfg)
	check(err)
	defer busy.Close()
	idle, err := dpr.New(cfg)
	check(err)
	defer idle.Close()

	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	seed := join(ctx, &running, busy, "busy")
	port := uint16(1000)
	dial := func() dpr.Verdict {
		port++
		pkts := dpr.NewPackets(1, 1500)
		syn := dprtest.TCP(netip.AddrPortFrom(netip.MustParseAddr("198.51.100.7"), port), www, dprtest.Options{Flags: dprtest.SYN})
		pkts[0].Len = copy(pkts[0].Buf[pkts[0].Off:], syn)
		busy.Process(pkts, time.Now())
		return pkts[0].Verdict
	}
	fmt.Println("alone:", dial(), dial(), dial(), "- it serves", busy.Live("", "www").Load())

	join(ctx, &running, idle, "idle", seed)
	for dial() != dpr.Forward { // until the hosts know each other
		time.Sleep(10 * time.Millisecond)
	}
	fmt.Println("redirected to the idle host:", busy.Live("idle", "www").Load())
	// Output:
	// alone: local local local - it serves 3
	// redirected to the idle host: 1
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
