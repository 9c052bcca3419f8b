package wiring

import (
	"errors"
	"log/slog"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/flowsync"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/internal/eligibility/probe"
	"github.com/carom-dpr/carom/internal/load/notices"
	"github.com/carom-dpr/carom/internal/load/reports"
)

var (
	ownAddr  = netip.MustParseAddr("192.0.2.1")
	peerAddr = netip.MustParseAddr("192.0.2.2")
	keys, _  = reports.NewKeyring("00112233445566778899aabbccddeeff")
)

// A host is the datapath, the tunnel and the network around a real engine. It records the calls that change it.
type host struct {
	datapathtest.Idle
	t       *testing.T
	engine  *dpr.Engine
	failing string // the call that fails
	calls   []string
	mtu     int
}

func (h *host) call(name string) error {
	h.calls = append(h.calls, name)
	if name == h.failing {
		return errors.New(name + " failed")
	}
	return nil
}

func (h *host) SetPeers(peers []dpr.Peer) error {
	for _, p := range peers {
		require.Equal(h.t, h.engine.Control().Placement.PeerID(p.Name), p.ID, "the engine has a peer before the tunnel")
		require.NotEqual(h.t, dpr.NoPeer, p.ID)
	}
	return h.call("tunnel")
}

func (h *host) Apply(s datapath.State) error {
	for _, service := range s.Services {
		require.True(h.t, h.engineHas(service.Port), "the engine has a service before the datapath")
	}
	return h.call("datapath")
}

// engineHas reports whether the engine has a service at a port.
func (h *host) engineHas(port uint16) bool {
	key := dpr.FlowKey{Client: netip.MustParseAddrPort("203.0.113.1:1"), Frontend: netip.AddrPortFrom(ownAddr, port)}
	defer h.engine.ForgetFlow(dpr.Flow{Proto: dpr.TCP, FlowKey: key})
	return h.engine.AddFlow(dpr.Flow{Proto: dpr.TCP, FlowKey: key, State: flowstate.Established}, time.Now())
}

func (h *host) FilterPeerAddrs(addrs, _ []netip.Addr) ([]netip.Addr, error) {
	if h.failing == "network" {
		return nil, errors.New("network failed")
	}
	return addrs, nil
}

func (h *host) RouteMTU(netip.Addr) int               { return h.mtu }
func (*host) HandleMessages(func(dpr.PeerID, []byte)) {}
func (*host) WriteMessages([]gue.Message)             {}
func (*host) PollMessages() bool                      { return true }

func servicesAt(ports ...uint16) (list []dpr.Service) {
	for i, port := range ports {
		list = append(list, dpr.Service{Name: []string{"web", "mail"}[i], Proto: dpr.TCP, Port: port, Addrs: []netip.Addr{ownAddr}})
	}
	return list
}

// A step is one call of Apply, and what it must do.
type step struct {
	ports              []uint16 // of the desired services; nil means port 80
	hasPeer, takesOver bool
	mtu                int
	recheck            Recheck
	failing            string

	wantCalls    []string
	wantErr      string
	wantServices int // how many are applied
	wantRefused  []netip.Addr
}

func (s *step) desired(own *frontends.Own) Desired {
	want := Desired{Own: own, Cluster: new(cluster.Output), State: datapath.State{Services: servicesAt(80), Keys: keys.Signers()}}
	if s.ports != nil {
		want.Services = servicesAt(s.ports...)
	}
	if s.hasPeer {
		at := []netip.Addr{peerAddr}
		p := cluster.Peer{Member: &reports.Member{
			ID: "b", Node: netip.AddrPortFrom(peerAddr, gue.Port), Frontends: at,
			Services: []reports.ServiceReport{{ID: reports.HashService("web"), Frontends: at}},
		}}
		if s.takesOver {
			p.Takeover = cluster.Takeover{Phase: cluster.Syncing, Addrs: at}
		}
		want.Cluster.Peers = []cluster.Peer{p}
	}
	return want
}

// Each case begins with a host that has one service and no peer.
func TestApply(t *testing.T) {
	both, onlyDatapath, onlyTunnel := []string{"tunnel", "datapath"}, []string{"datapath"}, []string{"tunnel"}
	for name, steps := range map[string][]step{
		"nothing has changed": {{wantServices: 1}, {recheck: Routes, wantServices: 1}},
		"the datapath comes last": {
			{ports: []uint16{80, 25}, hasPeer: true, wantCalls: both, wantServices: 2},
			{ports: []uint16{80, 25}, hasPeer: true, wantServices: 2},
			{wantCalls: both, wantServices: 1},
		},
		"a route is read again only on request": {
			{hasPeer: true, wantCalls: both, wantServices: 1},
			{hasPeer: true, mtu: 1400, wantServices: 1},
			{hasPeer: true, mtu: 1400, recheck: Routes, wantCalls: both, wantServices: 1},
		},
		"the engine refuses a service, so nobody else sees it": {
			{ports: []uint16{80, 80}, wantErr: "Services", wantServices: 1},
			{wantServices: 1},
		},
		"the datapath refuses a service, and gets the old state again": {
			{ports: []uint16{80, 25}, failing: "datapath", wantCalls: onlyDatapath, wantErr: "datapath failed", wantServices: 1},
			{wantCalls: onlyDatapath, wantServices: 1},
			{wantServices: 1},
		},
		"the datapath refuses the address of a takeover": {
			{hasPeer: true, wantCalls: both, wantServices: 1},
			{
				hasPeer: true, takesOver: true, failing: "datapath",
				wantCalls: onlyDatapath, wantErr: "datapath failed", wantServices: 1, wantRefused: []netip.Addr{peerAddr},
			},
			{hasPeer: true, takesOver: true, wantCalls: onlyDatapath, wantServices: 1},
		},
		"the datapath is tried until it accepts": {
			{hasPeer: true, failing: "datapath", wantCalls: both, wantErr: "datapath failed", wantServices: 1},
			{hasPeer: true, failing: "datapath", wantCalls: onlyDatapath, wantErr: "datapath failed", wantServices: 1},
			{hasPeer: true, wantCalls: onlyDatapath, wantServices: 1},
			{hasPeer: true, wantServices: 1},
		},
		"the tunnel is tried again, and does not hold up the datapath": {
			{hasPeer: true, failing: "tunnel", wantCalls: both, wantErr: "tunnel failed", wantServices: 1},
			{hasPeer: true, wantCalls: onlyTunnel, wantServices: 1},
			{hasPeer: true, wantServices: 1},
		},
		"a recheck that has failed stays due": {
			{hasPeer: true, wantCalls: both, wantServices: 1},
			{hasPeer: true, recheck: Peers, failing: "network", wantErr: "network failed", wantServices: 1},
			{hasPeer: true, wantCalls: onlyTunnel, wantServices: 1},
		},
	} {
		t.Run(name, func(t *testing.T) {
			w, h, own := newWiring(t)
			for i, s := range steps {
				h.failing, h.mtu, h.calls = s.failing, s.mtu, nil
				err := w.Apply(s.desired(own), s.recheck)
				if s.wantErr == "" {
					require.NoError(t, err, "step %d", i)
				} else {
					require.ErrorContains(t, err, s.wantErr, "step %d", i)
				}
				applied := w.Applied()
				require.Equal(t, s.wantCalls, h.calls, "step %d", i)
				require.Len(t, applied.Services, s.wantServices, "step %d", i)
				require.ElementsMatch(t, s.wantRefused, applied.Refused, "step %d", i)
				require.Equal(t, s.wantServices == 2, h.engineHas(25), "step %d: the engine has the applied services", i)
			}
		})
	}
}

// newWiring returns a Wiring that has applied its first state.
func newWiring(t *testing.T) (*Wiring, *host, *frontends.Own) {
	log := slog.New(slog.DiscardHandler)
	h := &host{t: t}
	engine, err := h.NewEngine(dpr.Config{Services: servicesAt(80), MaxFlows: 256})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, engine.Close()) })
	h.engine = engine
	w := New(Config{
		Engine: engine, Datapath: h, Tunnel: h, Network: h,
		Flows:    flowsync.New(engine, h, nil, nil, log),
		Prober:   probe.New(probe.Config{Log: log}),
		Notifier: notices.New(reports.NoticesConfig{ID: "a", Keys: keys}, engine, h, h),
		Judge:    checks.NewJudge("a", engine.Control().Evidence, 0, log),
		Log:      log, Period: time.Second, GracePeriod: time.Minute,
	}, servicesAt(80))
	own := new(frontends.Own).Next(frontends.Config{ID: "a", Node: netip.AddrPortFrom(ownAddr, gue.Port), Services: servicesAt(80)}, h, log)
	require.NoError(t, w.Apply(new(step).desired(own), Peers))
	return w, h, own
}
