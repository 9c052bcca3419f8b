package nodetest_test

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// failAt returns a check that fails from a time on, at the hosts whose numbers are among the digits.
func failAt(hosts string, from time.Time) func(netip.AddrPort) health.Check {
	return func(at netip.AddrPort) health.Check {
		fails := strings.ContainsRune(hosts, rune('0'+at.Addr().As16()[15]-1))
		return func(context.Context) error {
			return map[bool]error{true: errors.New("down")}[fails && !time.Now().Before(from)]
		}
	}
}

// newTiers returns three hosts with a server of stock, and a fourth that lacks the service.
func newTiers(t *testing.T, addr netip.Addr, stock node.Service) *nodetest.Cluster {
	stock.Name, stock.Port = "stock", 9000
	serving := node.Config{Addr: addr, Period: 500 * time.Millisecond, Services: []node.Service{stock}}
	c := nodetest.NewEach(t, serving, serving, serving, node.Config{Period: serving.Period})
	for i := range 3 {
		serveID(c, i, stock.Port)
	}
	time.Sleep(2 * time.Second) // until all have joined
	return c
}

// callStock dials in a burst, and leaves the connections open. It counts who has answered, and "" for errors. The calls are
// so many that even a random choice leaves out one of three hosts only once in 27 million runs.
func callStock(t *testing.T, n *node.Node) (conns []net.Conn, answers map[string]int) {
	answers = make(map[string]int)
	for range 45 {
		time.Sleep(time.Millisecond) // A router reads no load notices while its clock stands still.
		conn, err := n.DialContext(within(t, 5*time.Second), "tcp", "stock:9000")
		if err != nil {
			answers[""]++
			continue
		}
		conns = append(conns, conn)
		answers[ask(conn)]++
	}
	return conns, answers
}

func TestDialerChoosesHost(t *testing.T) {
	settle := func(act func(*nodetest.Cluster)) func(*nodetest.Cluster) {
		return func(c *nodetest.Cluster) {
			act(c)
			time.Sleep(time.Second)
		}
	}
	drain := func(host int, what node.Drain) func(*nodetest.Cluster) {
		return settle(func(c *nodetest.Cluster) { c.Node(host).Drain(what) })
	}
	kill := func(host int) func(*nodetest.Cluster) { return func(c *nodetest.Cluster) { c.Kill(host) } }
	backups := []string{"host2", "host1"}
	panics := lb.PolicyFunc(func(*lb.Snapshot) lb.Picker { panic("a mistake") })
	for name, tt := range map[string]struct {
		service      node.Service
		act          func(*nodetest.Cluster)
		from0, from3 string // the numbers of the hosts that share the calls, or "-" for errors
	}{
		"all serve":           {from0: "012", from3: "012"},
		"one drains":          {act: drain(0, node.StopServing), from0: "12", from3: "12"},
		"one is emptied":      {act: drain(0, node.StopServing|node.StopRedirecting), from0: "12", from3: "12"},
		"one fails its check": {service: node.Service{Check: failAt("1", time.Time{})}, from0: "02", from3: "02"},
		"all fail":            {service: node.Service{Check: failAt("012", time.Time{})}, from0: "0", from3: "012"},
		"all fail, strictly":  {service: node.Service{Check: failAt("012", time.Time{}), RefuseIfNoneHealthy: true}, from0: "-", from3: "-"},
		"backups rest":        {service: node.Service{Backup: backups}, from0: "0", from3: "0"},
		"first backup":        {service: node.Service{Backup: backups, Check: failAt("0", time.Time{})}, from0: "2", from3: "2"},
		"one has just died":   {act: kill(1), from0: "02", from3: "02"},
		"peers are balanced":  {service: node.Service{BalancePeers: true, Policy: dprtest.SendTo("host1")}, from0: "1", from3: "012"},
		"no router at host0":  {act: settle(func(c *nodetest.Cluster) { c.Node(0).Close() }), from0: "0", from3: "12"},
		"a backup dies":       {service: node.Service{Backup: backups, Check: failAt("0", time.Time{})}, act: kill(2), from0: "1", from3: "1"},
		"the only eligible host is silent": {from0: "0", from3: "-", service: node.Service{Check: failAt("2", time.Time{}), RefuseIfNoneHealthy: true},
			act: func(c *nodetest.Cluster) { drain(0, node.StopServing)(c); c.Kill(1) }},
		"the caller starts": {service: node.Service{Backup: []string{"host0", "host1"}}, act: func(c *nodetest.Cluster) { c.Restart(3) }, from0: "2", from3: "2"},
		"policy panics":     {service: node.Service{Policy: panics}, from0: "0", from3: "012"},
	} {
		for caller, want := range map[int]string{0: tt.from0, 3: tt.from3} {
			bubble.Run(t, name+"/from host"+string(rune('0'+caller)), func(t *testing.T) {
				c := newTiers(t, map[int]netip.Addr{3: netip.IPv6Loopback()}[caller], tt.service)
				if first, err := c.Node(caller).DialContext(t.Context(), "tcp", "stock:9000"); err == nil {
					first.Close() // The dialer has seen the cluster as it was.
				}
				if tt.act != nil {
					tt.act(c)
				}
				_, answers := callStock(t, c.Node(caller))
				require.Len(t, answers, len(want), "%v", answers)
				for _, host := range want {
					require.Positive(t, answers[map[bool]string{true: "host" + string(host)}[host != '-']], "%v", answers)
				}
			})
		}
	}
}

func TestDialledConnectionsAreLoad(t *testing.T) {
	bubble.Run(t, "", func(t *testing.T) {
		c := newTiers(t, netip.Addr{}, node.Service{})
		requireLoad := func(least, most int) {
			time.Sleep(2 * time.Second)
			for _, h := range c.Node(1).Status().Hosts[:3] {
				require.GreaterOrEqual(t, h.Load["stock"], least, h.ID)
				require.LessOrEqual(t, h.Load["stock"], most, h.ID)
			}
		}
		conns, answers := callStock(t, c.Node(0))
		require.InDelta(t, 15, answers["host0"], 5)
		requireLoad(10, 20)
		for _, conn := range conns {
			require.NoError(t, conn.Close())
		}
		requireLoad(0, 0)
	})
}

func TestDialerClosesIfUnhealthy(t *testing.T) {
	for name, tt := range map[string]struct {
		failing, left string
		closes        bool
		act           func(*nodetest.Cluster)
	}{
		"by default": {failing: "0", left: "012"},
		"one fails":  {failing: "0", closes: true, left: "12"},
		"one dies":   {act: func(c *nodetest.Cluster) { c.Kill(1); time.Sleep(30 * time.Second) }, left: "02"},
		"forgotten":  {act: func(c *nodetest.Cluster) { c.Kill(1); time.Sleep(5 * time.Second); c.Node(0).Forget("host1") }, left: "02"},
		"all fail":   {failing: "012", closes: true, left: "012"},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			faultAt := time.Now().Add(5 * time.Second)
			c := newTiers(t, netip.Addr{}, node.Service{Check: failAt(tt.failing, faultAt), CloseIfUnhealthy: tt.closes})
			own, _ := callStock(t, c.Node(0))
			others, _ := callStock(t, c.Node(3))
			if tt.act != nil {
				tt.act(c)
			}
			time.Sleep(10 * time.Second)
			for _, conns := range [][]net.Conn{own, others} {
				var answers string
				asked := time.Now()
				for _, conn := range conns {
					answers += ask(conn)
				}
				require.Less(t, time.Since(asked), time.Second, "a connection hangs")
				for _, host := range "012" {
					require.Equal(t, strings.ContainsRune(tt.left, host), strings.ContainsRune(answers, host), answers)
				}
			}
		})
	}
}

func TestDialerErrors(t *testing.T) {
	bubble.Run(t, "", func(t *testing.T) {
		c := nodetest.New(t, 2, node.Config{Services: []node.Service{
			{Name: "web", Port: 80}, {Name: "db", Port: 5432, RefuseIfNoneHealthy: true}, {Name: "dns", Port: 53, Proto: dpr.UDP},
		}})
		requireError := func(network, address, want string) {
			t.Helper()
			_, err := c.Node(0).DialContext(t.Context(), network, address)
			require.ErrorContains(t, err, want)
		}
		serveID(c, 1, 5432)
		conn, err := c.Node(0).DialContext(t.Context(), "tcp4", "db:5432")
		require.NoError(t, err, "a call waits until the router has joined")
		require.Equal(t, "host1", ask(conn))
		conn, err = c.Node(0).DialContext(t.Context(), "tcp", conn.RemoteAddr().String())
		require.NoError(t, err)
		require.Equal(t, "host1", ask(conn))
		require.NoError(t, c.Node(0).WaitReady(t.Context()))
		requireError("tcp", "web", "such as stock:9000")
		requireError("udp", "dns:53", "unknown network udp")
		requireError("tcp", "dns:53", "uses UDP")
		requireError("tcp", "example.org:80", "dial tcp example.org:80: no host of the cluster has such a service")
		requireError("tcp", "web:81", "at that port")
		requireError("tcp6", "web:80", "IP version")
		requireError("tcp", "web:80", "refused")
		require.NoError(t, c.Node(0).Close())
		requireError("tcp", "db:5432", "RefuseIfNoneHealthy")
		requireError("tcp", "stock:80", "lacks the service")
	})
}
