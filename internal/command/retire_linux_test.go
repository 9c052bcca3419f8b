package command

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/linux/neighbour"
)

// A departure is a cluster that its last host leaves, in one way or another.
type departure struct {
	*site
	t        *testing.T
	leaver   *siteHost
	others   []*siteHost
	addrs    []netip.Addr // the leaver's
	settings map[*siteHost]string
	logs     map[*siteHost]*syncBuffer
	speaker  *neighbour.Proxy // the client's
}

// newDeparture starts a cluster. The configurations are those of siteHost.settings with a pin folder, after edit.
func newDeparture(t *testing.T, edit func(string) string, names ...string) *departure {
	t.Parallel()
	e := &departure{site: newSiteOf(t, names...), t: t, settings: map[*siteHost]string{}, logs: map[*siteHost]*syncBuffer{}}
	e.others, e.leaver = e.hosts[:len(names)-1], e.hosts[len(names)-1]
	e.addrs = []netip.Addr{e.leaver.Addr4(), e.leaver.Addr6()}
	pins := lab.PinDir(t)
	for _, h := range e.hosts {
		e.logs[h] = new(syncBuffer)
		h.log = e.logs[h]
		e.settings[h] = edit(strings.Replace(h.settings(""), `pin: ""`, "max_flows: 1024\npin: "+pins+h.Name(), 1))
		h.run(e.settings[h])
	}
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

// adding returns an edit that adds lines to a configuration.
func adding(lines string) func(string) string {
	return func(settings string) string { return settings + lines }
}

// awaitState waits until a host's router is up, and sees another host in one of the states, or "" for not at all.
func (h *siteHost) awaitState(other *siteHost, states ...string) {
	h.t.Helper()
	require.Eventually(h.t, func() bool {
		v, err := h.cluster()
		state := map[string]string{}
		for _, host := range v.Hosts {
			state[host.ID] = host.State
		}
		return err == nil && state[h.Name()] == "up" && slices.Contains(states, state[other.Name()])
	}, limit, 50*time.Millisecond, "%s sees %s as %q", h.Name(), other.Name(), states)
}

// remove stops the leaver's router and retires it.
func (e *departure) remove() {
	e.leaver.stop()
	require.Equal(e.t, "Nothing is left of a router on this host.\n", e.leaver.mustCall("remove --config "+e.leaver.config))
}

// awaitTakeover waits until clients are served at the leaver's addresses, and returns the standby.
func (e *departure) awaitTakeover() (standby *siteHost) {
	e.t.Helper()
	require.Eventually(e.t, func() bool {
		i := slices.IndexFunc(e.others, func(h *siteHost) bool {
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
	}, limit, 50*time.Millisecond, "a standby has taken over")
	for _, a := range e.addrs {
		_, err := get(httpClient(e.client), netip.AddrPortFrom(a, 80), "/")
		require.NoError(e.t, err)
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
	}, limit, time.Millisecond, "nobody proxies the addresses")
}

// requireLeftAlone switches the retired leaver off, and then another host. When that one has been taken over,
// the leaver would have been, too.
func (e *departure) requireLeftAlone() {
	e.t.Helper()
	retired, last := e.addrs, len(e.others)-1
	require.NoError(e.t, e.lab.PowerOff(e.leaver.Host))
	e.awaitRetired()
	e.leaver, e.others = e.others[last], e.others[:last]
	e.addrs = []netip.Addr{e.leaver.Addr4(), e.leaver.Addr6()}
	require.NoError(e.t, e.lab.PowerOff(e.leaver.Host))
	e.awaitTakeover()
	for _, a := range retired {
		require.False(e.t, e.speaker.IsAddrInUse(e.t.Context(), a), a)
		for _, log := range e.logs {
			require.NotRegexp(e.t, "address-taken.*"+a.String(), log.String())
		}
	}
}

// After a clean stop nothing is pinned that would name the peers.
func TestRemovedHostIsNotTakenOver(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	t.Parallel()
	for name, edit := range map[string]func(string) string{
		"broadcast":     adding("cluster: blue\n" + keys),
		"gossip":        adding("cluster: blue\npeers: 10.2.0.1\ntransport: gossip\n" + keys),
		"the only seed": adding("peers: 10.2.0.4\ntransport: gossip\n" + keys),
		"listed peers in user space": func(settings string) string {
			return strings.Replace(settings, "datapath: bpf", "datapath: userspace", 1) +
				"peers: [10.2.0.1, 10.2.0.2, 10.2.0.3, 10.2.0.4]\n" + keys
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := newDeparture(t, edit, "a", "b", "c", "d")
			e.remove()
			e.requireLeftAlone()
			for _, log := range e.logs {
				require.NotContains(t, log.String(), "retires", "peers do not notice how it has found them")
			}
		})
	}
}

// Routers that were away, and remember the host, hear of its retirement from the one that was told.
func TestRetirementReachesStoppedRouters(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	e := newDeparture(t, adding(keys), "a", "b", "c", "d")
	away := e.others[:2]
	for _, h := range away {
		h.router.Kill() // so that its state stays pinned
	}
	e.remove()
	require.NoError(t, e.lab.SetLink(e.leaver.Host, false))
	for _, h := range away {
		h.run(e.settings[h])
	}
	for _, h := range e.others {
		h.awaitPeers(2)
	}
	e.requireLeftAlone()
}

func TestRemoveSaysIfNobodyWasTold(t *testing.T) {
	e := newDeparture(t, adding(keys), "a", "b")
	for _, h := range e.hosts {
		h.stop()
	}
	require.Regexp(t, `^warning: no other host has been told.*"carom forget b"`, e.leaver.mustCall("remove --config "+e.leaver.config))
}

// A host that is stopped and switched off may be rebooting. So it is taken over, until somebody knows better.
func TestStoppedHostIsTakenOverUntilForgotten(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	e := newDeparture(t, adding(keys), "a", "b", "c")
	out, err := e.others[0].call("forget c --socket " + e.others[0].socket())
	require.Error(t, err)
	require.Contains(t, out, "still reports")
	e.leaver.stop()
	require.NoError(t, e.lab.PowerOff(e.leaver.Host))
	standby := e.awaitTakeover()
	other := e.others[1-slices.Index(e.others, standby)]
	other.awaitState(e.leaver, "dead")
	require.Contains(t, other.command("status"), `"carom forget c"`)
	require.Equal(t, "c is retired: no host takes over its addresses.\n", other.command("forget c"))
	e.awaitRetired()
	for _, f := range other.doctor() {
		require.NotEqual(t, "c", f.Peer, f)
	}
}

// The new machine says nothing by itself, and its firewall hides that it has no router.
func TestTakeoverYieldsToANewMachine(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	t.Parallel()
	for _, name := range []string{"while the router runs", "while the router is away"} {
		t.Run(name, func(t *testing.T) {
			e := newDeparture(t, adding(keys), "a", "b", "c")
			e.keepNeighbourEntries()
			require.NoError(t, e.lab.PowerOff(e.leaver.Host))
			standby := e.awaitTakeover()
			kill := func() { standby.router.Kill() }
			away := strings.HasSuffix(name, "away")
			if away {
				kill()
			}
			newcomer := e.addMachine()
			if !away {
				e.requireReaches(newcomer)
				kill()
			}
			standby.run(e.settings[standby])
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

// addMachine gives the leaver's addresses to a web server that has nothing to do with the cluster. A firewall
// drops what is sent to its port 6080.
func (e *departure) addMachine() *siteHost {
	host, err := e.lab.AddHost("new", netip.PrefixFrom(e.addrs[0], 24), netip.PrefixFrom(e.addrs[1], 64))
	require.NoError(e.t, err)
	require.NoError(e.t, e.lab.SetLosses(lab.Loss{TCPPort: 6080, To: []*lab.Host{host}}))
	h := &siteHost{Host: host, t: e.t, local: httpClient(host)}
	h.startNginx(skip.Without(e.t, "nginx"))
	e.hosts, e.logs[h] = append(e.hosts, h), new(syncBuffer)
	return h
}

// requireReaches waits until the takeover has ended, and the client has been referred to a machine. From then
// on, all of its connections must arrive there, also if it has to ask who has the address.
func (e *departure) requireReaches(h *siteHost) {
	e.t.Helper()
	for _, a := range e.addrs {
		require.Eventually(e.t, func() bool { return e.leadsTo(a, h.Host) }, limit, 10*time.Millisecond, "%v is at the new machine", a)
	}
	for _, other := range e.others {
		other.awaitMetric("carom_takeovers", 0)
	}
	for range 10 {
		for _, a := range e.addrs {
			body, err := get(httpClient(e.client), netip.AddrPortFrom(a, 80), "/")
			require.NoError(e.t, err)
			require.Equal(e.t, h.Name(), body)
			mac, err := e.speaker.Resolve(e.t.Context(), a)
			require.NoError(e.t, err)
			eth0, err := h.Netlink().LinkByName("eth0")
			require.NoError(e.t, err)
			require.Equal(e.t, eth0.Attrs().HardwareAddr, mac)
		}
	}
}
