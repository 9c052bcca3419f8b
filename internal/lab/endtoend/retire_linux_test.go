package endtoend

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/linux/neighbour"
)

// A departure is a cluster that its last host leaves, in one way or another.
type departure struct {
	*site
	leaver  *host
	others  []*host
	addrs   []netip.Addr     // the leaver's
	routers []*router        // all that have run, for their logs
	speaker *neighbour.Proxy // the client's
}

// newDeparture starts a cluster whose configurations have some more lines.
func newDeparture(t *testing.T, lines map[string]string, names ...string) *departure {
	t.Parallel()
	e := &departure{site: newLAN(t, names...)}
	e.others, e.leaver = e.hosts[:len(names)-1], e.hosts[len(names)-1]
	e.addrs = e.leaver.Addrs()
	for key, value := range lines {
		e.configureAll(key, value)
	}
	e.start(e.hosts...)
	require.NoError(t, e.client.Do(func() (err error) {
		e.speaker, err = neighbour.Open(neighbour.Config{Interface: "eth0"})
		return err
	}))
	ended := make(chan error)
	go func() { ended <- e.speaker.Run(t.Context()) }()
	t.Cleanup(func() { require.NoError(t, <-ended) })
	for _, h := range e.hosts {
		h.awaitPeers(len(e.others))
	}
	return e
}

// start starts the routers of some hosts.
func (e *departure) start(hosts ...*host) {
	for _, h := range hosts {
		h.router = h.spawnRouter()
		e.routers = append(e.routers, h.router)
	}
}

// awaitState waits until a host's router is up, and sees another host in one of the states, or "" for not at all.
func (h *host) awaitState(other *host, states ...string) {
	h.t.Helper()
	require.Eventually(h.t, func() bool {
		v, err := h.fetchCluster()
		state := map[string]string{}
		for _, host := range v.Hosts {
			state[host.ID] = host.State
		}
		return err == nil && state[h.Name()] == "up" && slices.Contains(states, state[other.Name()])
	}, waitLimit, 50*time.Millisecond, "%s sees %s as %q", h.Name(), other.Name(), states)
}

// remove stops the leaver's router and retires it.
func (e *departure) remove() {
	e.leaver.stopRouter(unix.SIGTERM)
	require.Equal(e.t, "Nothing is left of a router on this host.\n", e.leaver.mustCarom("remove"))
}

// awaitTakeover waits until clients are served at the leaver's addresses, and returns the standby.
func (e *departure) awaitTakeover() (standby *host) {
	e.t.Helper()
	require.Eventually(e.t, func() bool {
		i := slices.IndexFunc(e.others, func(h *host) bool {
			return e.leadsTo(e.addrs[0], h.Host) && e.leadsTo(e.addrs[1], h.Host)
		})
		if i < 0 {
			for _, a := range e.addrs {
				e.nudge(a)
			}
			return false
		}
		standby = e.others[i]
		return true
	}, waitLimit, 50*time.Millisecond, "a standby has taken over")
	for _, e.leaver.frontend = range e.addrs {
		require.NoError(e.t, e.mustDial(e.leaver).closeByServer())
	}
	return standby
}

// nudge makes the client's kernel look for an address, by a datagram to the discard port.
func (e *departure) nudge(a netip.Addr) {
	if c, err := e.client.DialContext(e.t.Context(), "udp", netip.AddrPortFrom(a, 9).String()); err == nil {
		_, _ = c.Write(nil)
		c.Close()
	}
}

// leadsTo reports whether the client's kernel sends the packets for an address to a host.
func (e *departure) leadsTo(a netip.Addr, h *lab.Host) bool {
	eth0, err := h.Netlink().LinkByName("eth0")
	known, _ := e.client.Netlink().NeighList(0, netlink.FAMILY_ALL)
	return err == nil && slices.ContainsFunc(known, func(n netlink.Neigh) bool {
		return n.IP.Equal(a.AsSlice()) && slices.Equal(n.HardwareAddr, eth0.Attrs().HardwareAddr)
	})
}

// awaitRetired waits until no host knows the leaver, and nobody proxies its addresses.
func (e *departure) awaitRetired() {
	e.t.Helper()
	for _, h := range e.others {
		h.awaitState(e.leaver, "")
		h.awaitMetric("carom_takeovers", 0)
	}
	require.Eventually(e.t, func() bool {
		return !slices.ContainsFunc(e.addrs, func(a netip.Addr) bool { return e.speaker.IsAddrInUse(e.t.Context(), a) })
	}, waitLimit, time.Millisecond, "nobody proxies the addresses")
}

// requireLeftAlone switches the retired leaver off, and then another host. When that one has been taken over,
// the leaver would have been, too.
func (e *departure) requireLeftAlone() {
	e.t.Helper()
	retired, last := e.addrs, len(e.others)-1
	require.NoError(e.t, e.lab.PowerOff(e.leaver.Host))
	e.awaitRetired()
	e.leaver, e.others = e.others[last], e.others[:last]
	e.addrs = e.leaver.Addrs()
	require.NoError(e.t, e.lab.PowerOff(e.leaver.Host))
	e.awaitTakeover()
	for _, a := range retired {
		require.False(e.t, e.speaker.IsAddrInUse(e.t.Context(), a), a)
		for _, r := range e.routers {
			require.NotRegexp(e.t, "address-taken.*"+a.String(), r.Output())
		}
	}
}

// After a clean stop nothing is pinned that would name the peers.
func TestRemovedHostIsNotTakenOver(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	t.Parallel()
	for name, lines := range map[string]map[string]string{
		"broadcast":                  {"cluster": "blue"},
		"gossip":                     {"cluster": "blue", "peers": "10.2.0.1", "transport": "gossip"},
		"the only seed":              {"peers": "10.2.0.4", "transport": "gossip"},
		"listed peers in user space": {"datapath": userspace, "peers": "[10.2.0.1, 10.2.0.2, 10.2.0.3, 10.2.0.4]"},
	} {
		t.Run(name, func(t *testing.T) {
			e := newDeparture(t, lines, "a", "b", "c", "d")
			e.remove()
			e.requireLeftAlone()
			for _, r := range e.routers {
				require.NotContains(t, r.Output(), "retires", "peers do not notice how it has found them")
			}
		})
	}
}

// Routers that were away, and remember the host, hear of its retirement from the one that was told.
func TestRetirementReachesStoppedRouters(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	e := newDeparture(t, nil, "a", "b", "c", "d")
	away := e.others[:2]
	for _, h := range away {
		h.stopRouter(unix.SIGKILL) // so that its state stays pinned
	}
	e.remove()
	require.NoError(t, e.lab.SetLink(e.leaver.Host, false))
	e.start(away...)
	for _, h := range e.others {
		h.awaitPeers(2)
	}
	e.requireLeftAlone()
}

// A script does not pause between its steps, and may be repeated.
func TestForgetRightAfterTheStop(t *testing.T) {
	t.Parallel()
	for _, signal := range []unix.Signal{unix.SIGTERM, unix.SIGKILL} {
		t.Run(signal.String(), func(t *testing.T) {
			e := newDeparture(t, nil, "a", "b")
			a := e.others[0]
			out, status := a.carom("forget", "b")
			require.NotZero(t, status, out)
			e.leaver.stopRouter(signal)
			a.mustCarom("forget", "b")
			a.awaitState(e.leaver, "")
			a.mustCarom("forget", "b")
		})
	}
}

func TestRemoveSaysIfNobodyWasTold(t *testing.T) {
	e := newDeparture(t, nil, "a", "b")
	e.stopRouters(unix.SIGTERM)
	require.Regexp(t, `^warning: no other host has been told.*"carom forget b"`, e.leaver.mustCarom("remove"))
}

// The new machine says nothing by itself, and its firewall hides that it has no router.
func TestTakeoverYieldsToANewMachine(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	t.Parallel()
	for _, name := range []string{"while the router runs", "while the router is away"} {
		t.Run(name, func(t *testing.T) {
			e := newDeparture(t, nil, "a", "b", "c")
			e.keepNeighbourEntries()
			require.NoError(t, e.lab.PowerOff(e.leaver.Host))
			standby := e.awaitTakeover()
			kill := func() { standby.stopRouter(unix.SIGKILL) }
			away := strings.HasSuffix(name, "away")
			if away {
				kill()
			}
			newcomer := e.addMachine()
			if !away {
				e.requireReaches(newcomer)
				kill()
			}
			e.start(standby)
			standby.awaitPeers(1)
			e.requireReaches(newcomer)
		})
	}
}

// keepNeighbourEntries keeps the client from probing its neighbours, so that only announcements change its entries. By
// default, Linux probes a stale entry 5 s after using it. Nobody replies while the standby's router is away, so the entry
// would fail 3 s later. IPv6 ignores announcements for failed entries.
func (e *departure) keepNeighbourEntries() {
	for _, family := range []string{"ipv4", "ipv6"} {
		require.NoError(e.t, e.client.SetSysctl("net."+family+".neigh.eth0.delay_first_probe_time", "3600"))
	}
}

// addMachine gives the leaver's addresses to a server that has nothing to do with the cluster. A firewall
// drops what is sent to its port 6080.
func (e *departure) addMachine() *host {
	added, err := e.lab.AddHost("new", netip.PrefixFrom(e.addrs[0], 24), netip.PrefixFrom(e.addrs[1], 64))
	require.NoError(e.t, err)
	require.NoError(e.t, e.lab.SetLosses(lab.Loss{TCPPort: 6080, To: []*lab.Host{added}}))
	h := &host{machine: machine{added, e.t}}
	h.startServer("new", ":80")
	return h
}

// requireReaches waits until the takeover has ended, and the client has been referred to a machine. From then
// on, all of its connections must arrive there, also if it has to ask who has the address.
func (e *departure) requireReaches(h *host) {
	e.t.Helper()
	for _, a := range e.addrs {
		require.Eventually(e.t, func() bool { return e.leadsTo(a, h.Host) }, waitLimit, 10*time.Millisecond, "%v is at the new machine", a)
	}
	for _, other := range e.others {
		other.awaitMetric("carom_takeovers", 0)
	}
	for range 10 {
		for _, h.frontend = range e.addrs {
			c := e.mustDial(h)
			require.Equal(e.t, h.Name(), c.server)
			require.NoError(e.t, c.closeByServer())
			mac, err := e.speaker.Resolve(e.t.Context(), h.frontend)
			require.NoError(e.t, err)
			require.Equal(e.t, h.MAC(e.t), mac)
		}
	}
}
