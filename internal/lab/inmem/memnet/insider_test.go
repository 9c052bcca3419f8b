package memnet

import (
	"context"
	"encoding/json"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/inmem"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/rpc"
)

// An insider is on the hosts' network and knows the cluster's key. It can send anything, and
// authenticate as any host.
type insider struct {
	t     *testing.T
	addr  netip.Addr
	stack *inmem.Host
	conn  reports.PacketConn
	keys  *reports.Keyring
	seq   atomic.Uint64
}

func newInsider(t *testing.T, p *ring) *insider {
	t.Helper()
	addr := ringAddr(65)
	x := &insider{t: t, addr: addr, stack: p.addHost("insider", addr)}
	var err error
	x.conn, err = x.stack.ListenPacket(netip.AddrPortFrom(addr, 6082))
	require.NoError(t, err)
	x.keys, err = reports.NewKeyring("00112233445566778899aabbccddeeff")
	require.NoError(t, err)
	return x
}

// run runs a part until the test ends.
func (x *insider) run(part func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = part(ctx) })
	x.t.Cleanup(func() { cancel(); running.Wait() })
}

const insiderIncarnation = 7

// impersonate makes the insider respond at a port as the host with that ID.
func (x *insider) impersonate(id string, port uint16) {
	x.t.Helper()
	ln, err := x.stack.Listen(port)
	require.NoError(x.t, err)
	c, err := rpc.New(rpc.Config{
		ID: id, Keys: x.keys, Listener: ln, Known: func(netip.Addr) bool { return true },
		Dial: func(context.Context, netip.AddrPort) (net.Conn, error) { return nil, net.ErrClosed },
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_ = json.NewEncoder(w).Encode(map[string]int{"incarnation": insiderIncarnation})
		}),
	})
	require.NoError(x.t, err)
	x.run(c.Run)
}

// newReport returns the report of a host at the address with plenty of spare capacity.
func newReport(id string, at netip.AddrPort, frontends ...netip.Addr) reports.Report {
	return reports.Report{
		ID: id, Incarnation: insiderIncarnation, Seq: 1, Weight: 1000, Node: at, Frontends: frontends, Resources: reports.UnknownResources,
		Services: []reports.ServiceReport{{ID: reports.HashService("web"), Weight: 1000, Healthy: true, Frontends: frontends}},
	}
}

// sendReport sends a report to a host.
func (x *insider) sendReport(r reports.Report, to *testNode) {
	msg, err := r.Append(nil, x.keys)
	require.NoError(x.t, err)
	_, err = x.conn.WriteToUDPAddrPort(msg, netip.AddrPortFrom(to.cfg.Addr, 6082))
	require.NoError(x.t, err)
}

// A replayed report neither adds a member nor fakes a restart, because its host must confirm it.
func TestRecordedReports(t *testing.T) {
	withPair(t, func(t *testing.T, p *ring) {
		x := newInsider(t, p)
		before := member(p.a.node, "b")
		ahead := newReport("b", before.Node, before.Frontends...)
		ahead.Incarnation = uint64(time.Now().Add(24 * time.Hour).UnixNano()) // its clock was wrong once
		ahead.State = reports.Draining
		moved := ahead
		moved.Node = netip.AddrPortFrom(x.addr, gue.Port)
		gone := newReport("gone", moved.Node, moved.Node.Addr())
		for name, r := range map[string]reports.Report{
			"of a host that is gone, by who has its address": gone,
			"of an incarnation whose clock was ahead":        ahead,
			"of an incarnation at another address":           moved,
		} {
			refused := func() uint64 { s := statusOf(p.a.node).Reports; return s.Replayed + s.Conflicts }
			before := refused()
			x.sendReport(r, p.a)
			p.await(name, func() bool { return refused() > before })
		}
		accepted := statusOf(p.a.node).Reports.Accepted
		p.await("b is still heard", func() bool { return statusOf(p.a.node).Reports.Accepted > accepted+2 })
		require.Empty(t, member(p.a.node, "gone"))
		after := member(p.a.node, "b")
		require.Equal(t, []any{before.Incarnation, before.Node, reports.Up}, []any{after.Incarnation, after.Node, after.State})
	})
}

// An invalid report from one peer does not affect the other peers.
func TestNonsenseCostsItsPeerAlone(t *testing.T) {
	withPair(t, func(t *testing.T, p *ring) {
		x := newInsider(t, p)
		at := netip.AddrPortFrom(x.addr, gue.Port)
		reports := []reports.Report{newReport("other port", netip.AddrPortFrom(at.Addr(), 7000), at.Addr())}
		x.impersonate("other port", 7000)
		wrong := newReport("wrong addresses", at)
		for _, a := range []string{"0.0.0.0", "::", "224.0.0.1", "ff02::1", "127.0.0.1", "::1", "255.255.255.255", "169.254.1.1", "fe80::1", "198.18.0.1", "198.18.0.2"} {
			wrong.Frontends = append(wrong.Frontends, netip.MustParseAddr(a))
		}
		x.impersonate(wrong.ID, gue.Port)
		reports = append(reports, wrong)
		x.run(func(ctx context.Context) error {
			for tick := time.NewTicker(testNodePeriod / 5); ; {
				for _, r := range reports {
					r.Seq = x.seq.Add(1)
					x.sendReport(r, p.a)
				}
				select {
				case <-ctx.Done():
					tick.Stop()
					return nil
				case <-tick.C:
				}
			}
		})
		p.await("a has heard it", func() bool { return member(p.a.node, reports[0].ID).ID != "" && member(p.a.node, wrong.ID).ID != "" })

		c := p.startNode(2, 3, func(*node.Config) {})
		p.a.cfg.Peers = c.cfg.Peers
		p.a.cfg.Services[0].Policy = dprtest.SendTo("c")
		p.reconfigure(p.a)
		p.await("a redirects connections to a host that came later", func() bool { return p.whoServes() == "c" })
	})
}
