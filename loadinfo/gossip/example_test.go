package gossip_test

import (
	"context"
	"fmt"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/gossip"
)

// Two hosts find each other, although only the second knows the first, and learn each
// other's number of connections.
func Example() {
	keys, err := loadinfo.NewKeyring(loadinfo.Key{ID: 1, Secret: []byte("of all hosts of this cluster")})
	if err != nil {
		panic(err)
	}
	var seeds []string
	var tables []*loadinfo.Table
	var conns [2]atomic.Int32
	for i, id := range []string{"web-1", "web-2"} {
		table := loadinfo.NewTable(loadinfo.TableConfig{})
		err := table.SetSelf(loadinfo.Self{ID: id, Services: []loadinfo.LocalService{{Name: "www", Conns: lb.GaugeOf(&conns[i])}}})
		if err != nil {
			panic(err)
		}
		conn, listener, err := gossip.Listen(netip.MustParseAddrPort("127.0.0.1:0"))
		if err != nil {
			panic(err)
		}
		g, err := gossip.New(gossip.Config{Table: table, Conn: conn, Listener: listener, Seeds: seeds, Keys: keys})
		if err != nil {
			panic(err)
		}
		ctx, cancel := context.WithCancel(context.Background())
		var running sync.WaitGroup
		defer running.Wait() // the hosts leave in turn, so that the first has somebody to tell
		defer cancel()
		running.Go(func() {
			if err := g.Run(ctx); err != nil {
				panic(err)
			}
		})
		seeds, tables = append(seeds, conn.LocalAddr().String()), append(tables, table)
	}
	conns[0].Add(3)

	changes, unsubscribe := tables[1].Subscribe()
	defer unsubscribe()
	for range changes {
		s := tables[1].Snapshot("www", time.Now())
		if len(s.Hosts) == 2 && s.Hosts[0].Estimate() == 3 {
			fmt.Println(s.Hosts[0].ID, "has", s.Hosts[0].Estimate(), "connections")
			break
		}
	}
	// Output: web-1 has 3 connections
}
