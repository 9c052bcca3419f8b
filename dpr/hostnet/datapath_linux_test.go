package hostnet

import (
	"errors"
	"fmt"
	"math"
	"net/netip"
	"os"
	"regexp"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/probeport"
)

func TestSettings(t *testing.T) {
	spec, err := loadDatapath()
	require.NoError(t, err)
	require.NoError(t, (&settings{synRate: 1, maxFlows: 7}).apply(spec))
	for name, want := range map[string]uint32{datapathMapServices: maxEndpoints, datapathMapFlows: 7, datapathMapArrivals: minArrivals} {
		require.Equal(t, want, spec.Maps[name].MaxEntries, name)
	}
	for name, want := range map[string]time.Duration{datapathVarSynInterval: time.Second, datapathVarSynBurst: 50 * time.Millisecond} {
		var got uint64
		require.NoError(t, spec.Variables[name].Get(&got))
		require.EqualValues(t, want, got, name)
	}
	var prefix [4]byte
	require.NoError(t, spec.Variables[datapathVarShadowPrefix].Get(&prefix))
	require.Equal(t, [4]byte{0xfd, 0xca, 0x72, 0x03}, prefix)
	for name, want := range map[string]uint16{datapathVarProbePort: probeport.First, datapathVarProbePorts: probeport.Count} {
		var got uint16
		require.NoError(t, spec.Variables[name].Get(&got))
		require.Equal(t, want, got, name)
	}
}

// Peers' packets go to servers at the first address that is not a peer's. Probes are TCP.
func TestServedPorts(t *testing.T) {
	peer, own := peerAddrs(linked), peerAddrs(back)
	d := datapath{counters: &counterMemory{numbers: map[hostService]uint32{}}, cast: cast{shadows: map[datapathAddr]datapathAddr{wordsOf(peer[0]): {}}}}
	web, game := datapathServed{Own4: wordsOf(own[0]), Own6: wordsOf(peer[1])}, datapathServed{Counter: 1}
	require.Equal(t, map[datapathPort]datapathServed{
		{Protocol: protocolTCP, Port: netOrder(80)}: web, {Protocol: protocolTCP, Port: netOrder(81)}: game,
		{Protocol: protocolUDP, Port: netOrder(80)}: game, {Protocol: protocolUDP, Port: netOrder(81)}: game,
		{Protocol: protocolTCP, Fragment: 1}: web, {Protocol: protocolUDP, Fragment: 1}: game, {Protocol: protocolDestOpts, Fragment: 1}: game,
	}, d.served([]dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: slices.Concat(peer, own)}, {Name: "game", Proto: dpr.UDP, Port: 80, PortEnd: 81}}))
}

func TestHoldsAndLossesOfServices(t *testing.T) {
	r := newRig(t).start(member(linked))
	own, adopted := r.host.Addr4(), peerAddrs(linked)[:1]
	web := func(a netip.Addr) datapathService {
		return lookUp[datapathService](t, r.datapath.objects.Services, new(endpoint{addr: a, protocol: protocolTCP, port: port}.key()))
	}
	require.NoError(t, r.SetServices(at(r.host, adopted)))
	require.Equal(t, datapathService{Until: math.MaxUint32, Shadowed: 1, Counter: r.datapath.counters.number("", "web")}, web(adopted[0]))
	require.NoError(t, errors.Join(r.Hold(adopted, time.Hour), r.Hold(adopted, 0), r.SetServices(r.services)))
	require.Zero(t, web(adopted[0]).Until+web(own).Until)
	require.Greater(t, r.beat.shared.Held, r.beat.seconds())

	require.NoError(t, r.SetLost([]LostAddr{{Addr: own, Divert: true}}))
	require.Equal(t, []any{uint32(1), uint64(1)}, []any{web(own).Lost, r.beat.shared.NodeLost})
	require.Zero(t, r.datapath.services[endpoint{addr: own, protocol: protocolUDP, port: 1000}.key()].Lost)

	require.NoError(t, r.SetLost([]LostAddr{{Addr: adopted[0], Network: netip.PrefixFrom(own, 24), Gateway: own}}))
	require.Equal(t, wordsOf(netip.MustParseAddr("255.255.255.0")).Word[3], web(adopted[0]).Mask)
	require.Zero(t, r.beat.shared.NodeLost)

	client := r.flow(0, 0).Client
	for i, protocol := range []uint16{heldTCP, protocolTCP} {
		require.NoError(t, r.Arrivals().Put(&datapathArrivalKey{Client: wordsOf(client.Addr()), Port: uint16(i), Protocol: protocol},
			&datapathArrival{Shadow: wordsOf(r.Shadow(adopted[0])), Port: netOrder(port)}))
	}
	require.Empty(t, r.Held(addrs(r.host)))
	require.Equal(t, [][2]netip.AddrPort{{client, netip.AddrPortFrom(adopted[0], port)}}, r.Held(adopted))
	require.Empty(t, r.Held(adopted))
}

func TestSharedMemoryIsReleased(t *testing.T) {
	r := newRigAlone(t)
	n, err := open(r.host, r.config)
	require.NoError(t, err)
	require.NoError(t, n.Close())
	mapped := regexp.MustCompile(fmt.Sprintf(`(%#p|%#p|%#p)-.*bpf-map`, n.beat.shared, n.datapath.flows.filter, n.datapath.counters.cells))
	require.Eventually(t, func() bool {
		runtime.GC()
		list, err := os.ReadFile("/proc/self/maps")
		return err == nil && !mapped.Match(list)
	}, limit, time.Millisecond)
}

func TestStatsAndClock(t *testing.T) {
	r := newRig(t).start()
	for i := range uint32(len(names)) {
		perCPU := make([]uint64, ebpf.MustPossibleCPU())
		perCPU[0] = uint64(i)
		perCPU[len(perCPU)-1]++
		require.NoError(t, r.datapath.objects.Outcomes.Put(i, perCPU))
	}
	got, err := r.Stats()
	require.NoError(t, err)
	require.Equal(t, Stats{
		NotService: 1, Local: 2, Carried: 3, FromPeers: 4, CapturedSYN: 5, CapturedOther: 6, FailOpen: 7, LimitedSYN: 8, Tagged: 9, PeerGone: 10,
		Dropped: map[string]uint64{"stray-shadow": 11, "unknown-peer": 12, "bad-cookie": 13, "unsolicited": 14}, ToClients: 15, Held: 16,
	}, got)

	r.Beat()
	now, err := monotonic()
	require.NoError(t, err)
	require.IsNonDecreasing(t, []uint64{r.beat.origin, r.beat.shared.Beat, now})
	require.NotZero(t, r.beat.shared.Forwards)
	r.Offload()
	require.Equal(t, datapathRouter{Beat: r.beat.shared.Beat}, lookUp[datapathRouter](t, r.datapath.objects.Routers, new(uint32)))
}
