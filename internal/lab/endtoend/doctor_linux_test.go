package endtoend

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/inspect/doctor"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// otherKeys has the ID of the hosts' usual key, but another secret.
var otherKeys = listKeys(1)

// The doctor finds problems between hosts, and says how to fix them.
func TestDoctor(t *testing.T) {
	logtest.Expect(t, "report-refused")
	t.Parallel()
	s := newLAN(t, "a", "b", "c", "d")
	a, b, c, d := s.hosts[0], s.hosts[1], s.hosts[2], s.hosts[3]
	require.NoError(t, s.lab.DropSpoofed(b.Host))
	require.NoError(t, c.SetMTU("eth0", 1400)) // longer frames vanish
	s.configureAll("peers", "[10.2.0.1, 10.2.0.2, 10.2.0.3, 10.2.0.4]")
	s.launchRouters()
	a.awaitPeers(3)
	require.NoError(t, s.lab.SetLosses(lab.Loss{From: []*lab.Host{b.Host}, To: []*lab.Host{a.Host}, UDPPort: 6082}))
	d.stopRouter(unix.SIGTERM)
	delete(d.config, "peers")
	d.config["keys"] = otherKeys
	d.startRouter()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		found := make(map[doctor.Finding]string)
		for _, f := range a.doctor() {
			found[doctor.Finding{Host: f.Host, Peer: f.Peer, What: f.What, Level: f.Level}] = f.Text
		}
		for f, cure := range map[doctor.Finding]string{
			{Host: "a", Peer: "b", What: "reports", Level: "bad"}:            "open UDP port 6082",
			{Host: "c", Peer: "b", What: "source filters", Level: "note"}:    "allow them in the source filter",
			{Host: "a", Peer: "c", What: "full-size packets", Level: "note"}: "give all interfaces its MTU",
			{Host: "a", Peer: "", What: "keys and IDs", Level: "bad"}:        "10.2.0.4",
			{Host: "a", Peer: "c", What: "control channel", Level: "ok"}:     "",
			{Host: "c", Peer: "a", What: "reports", Level: "ok"}:             "",
		} {
			require.Contains(t, found, f)
			require.Contains(t, found[f], cure)
		}
	}, waitLimit, pollInterval)
}

// Behind a firewall, the first advice names all ports. A closed tunnel port alone is a note, since L2 works.
func TestDoctorBehindFirewall(t *testing.T) {
	s, a, _ := newPair(t)
	tunnel := lab.Loss{UDPPort: 6080}
	require.NoError(t, s.lab.SetLosses(tunnel, lab.Loss{UDPPort: 6082}, lab.Loss{TCPPort: 6080}))
	s.launchRouters()
	a.awaitFinding("other hosts", "note", "if there are others, open UDP port 6082, and UDP and TCP port 6080, in the firewalls")

	require.NoError(t, s.lab.SetLosses(tunnel))
	a.awaitFinding("paths", "note", "open UDP port 6080")
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		out, status := a.carom("doctor")
		require.Zero(t, status, out)
	}, waitLimit, pollInterval)

	require.NoError(t, s.lab.SetLosses())
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		list := a.doctor()
		require.Contains(t, list, doctor.Finding{Host: "a", Peer: "b", What: "paths", Level: "ok"})
		require.Contains(t, list, doctor.Finding{Host: "b", Peer: "a", What: "paths", Level: "ok"})
	}, waitLimit, pollInterval)
}

// A host replies from no address of its default gateway, so that host's paths fail although the network is sound.
func TestDoctorNamesPeerThatIsGateway(t *testing.T) {
	logtest.Expect(t, "path-broken", "cannot serve connections")
	s, a, b := newPair(t)
	b.shell("ip route replace default via 10.2.0.1")
	s.launchRouters()
	a.awaitFinding("paths", "bad", "10.2.0.1 is the peer's default gateway")
}

// A rule that overwrites priorities keeps a host from redirecting, and its port is open all the same.
func TestDoctorNamesRuleThatSetsPriority(t *testing.T) {
	s, a, _ := newPair(t)
	const rules = "nft 'table inet shaper { chain class { tcp dport 80 %s meta priority set 1:10 ; }; " +
		"chain arriving { type filter hook prerouting priority mangle; jump class; }; }'"
	a.shell(fmt.Sprintf(rules, ""))
	a.config["weight"] = "0"
	s.launchRouters()
	await(t, "the doctor names the rule", func() (string, bool) {
		require.Zero(t, s.countRedirects(a, 3, s.hold))
		out, _ := a.carom("doctor")
		return out, strings.Contains(out, "chain class of the table shaper sets the priority")
	})

	a.shell("nft flush table inet shaper; " + fmt.Sprintf(rules, "meta priority != { ca80:16, ca80:17 }"))
	s.awaitRedirect(a)
}

// Two clusters share a network. They do not mix, and neither reports a fault, not even a host that is alone.
func TestDoctorOfTwoClusters(t *testing.T) {
	logtest.Expect(t, "report-refused")
	t.Parallel()
	type lines = map[string]string
	for name, tt := range map[string]struct {
		ours, theirs lines
		theirFault   string
	}{
		"another name": {ours: lines{"cluster": "blue"}, theirs: lines{"cluster": "green"}},
		"another key":  {theirs: lines{"keys": otherKeys}},
		"gossip, another name": {
			ours:       lines{"transport": "gossip", "peers": "10.2.0.1"},
			theirs:     lines{"transport": "gossip", "peers": "10.2.0.1", "cluster": "green"},
			theirFault: "10.2.0.1",
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newLAN(t, "a", "b", "c")
			a, b, c := s.hosts[0], s.hosts[1], s.hosts[2]
			maps.Copy(a.config, tt.ours)
			maps.Copy(b.config, tt.ours)
			maps.Copy(c.config, tt.theirs)
			a.startRouter()
			c.startRouter()
			a.awaitFinding("foreign hosts", "note", "10.2.0.3")
			a.awaitFinding("foreign hosts", "note", "give all hosts the same")
			if tt.theirFault != "" {
				c.awaitFinding("keys and IDs", "bad", tt.theirFault)
				c.awaitFinding("keys and IDs", "bad", "name and key")
			}
			for _, f := range a.doctor() {
				require.NotEqual(t, "bad", f.Level, f)
			}
			for _, fault := range []string{"bad-tag", "unknown-key", "other-cluster"} {
				require.Zero(t, a.readMetric(`carom_reports_received_total{result="`+fault+`"}`), "which would fail /healthz")
			}
			b.startRouter()
			a.awaitPeers(1)
			require.NotContains(t, a.mustCarom("status"), "10.2.0.3")
		})
	}
}

// awaitFinding waits until the doctor has a finding with this text, and returns all that it says then.
func (h *host) awaitFinding(what, level, text string) (list []doctor.Finding) {
	h.t.Helper()
	require.EventuallyWithT(h.t, func(t *assert.CollectT) {
		list = h.doctor()
		require.True(t, slices.ContainsFunc(list, func(f doctor.Finding) bool {
			return f.What == what && f.Level == level && strings.Contains(f.Text, text)
		}), list)
	}, waitLimit, pollInterval)
	return list
}

// If reports are not sent, or do not arrive, no port is blamed.
func TestDoctorOfUnlistedHosts(t *testing.T) {
	s, a, b := newPair(t)
	a.startRouter()
	a.awaitFinding("other hosts", "note", "list all hosts in peers")
	a.stopRouter(unix.SIGTERM)
	a.config["peers"] = "10.2.0.2"
	b.config["peers"] = "10.2.0.9"
	s.launchRouters()
	a.awaitFinding("other hosts", "note", "see that their peers include 10.2.0.1")
	require.NotContains(t, fmt.Sprint(b.awaitFinding("health", "bad", "add 10.2.0.1 to peers here")), " port ")

	b.config["peers"] = "10.2.0.1"
	b.reload()
	a.awaitPeers(1)
	b.config["peers"] = "10.2.0.9"
	b.reload()
	a.awaitFinding("reports", "bad", "add 10.2.0.1 to peers on b")
}

// The doctor names each setting that differs, and does not blame the network for what follows.
func TestDoctorComparesSettings(t *testing.T) {
	logtest.Expect(t, logtest.ServerDown)
	s, a, b := newPair(t)
	a.config["services"] = "[{name: web, port: 80}, {name: mail, weight: 0, port: [25, 26], direct: [10.0.0.1, 10.0.0.2]}, {name: ftp, weight: 0, port: 21}]"
	b.config["services"] = "[{name: web, weight: 0, port: 8080, persistence: 5m}, {name: mail, weight: 0, port: [26, 25], direct: [10.0.0.2/32, 10.0.0.1]}, " +
		"{name: files, weight: 0, port: 21}]"
	b.config["takeover"] = "no"
	s.launchRouters()
	a.awaitPeers(1)
	b.awaitPeers(1)
	var said []string
	for _, f := range a.awaitFinding("settings", "bad", "8080") {
		if f.Level != "ok" && slices.Contains([]string{"settings", "paths"}, f.What) {
			said = append(said, f.Level+": "+strings.TrimSuffix(f.Text, ": give all hosts the same"))
		}
	}
	require.ElementsMatch(t, []string{
		"bad: takeover is no on b, but yes on a",
		"bad: port of service web is 80 on a, but 8080 on b",
		"note: persistence of service web is 0s on a, but 5m0s on b",
		"note: the name of the service at tcp port 21 is files on b, but ftp on a",
	}, said)
}

// A host reports a private address, but is listed by a public one. Listing the private one would not help.
func TestDoctorNamesNAT(t *testing.T) {
	s, a, b := newPair(t)
	require.NoError(t, b.AddRoute(netip.MustParsePrefix("0.0.0.0/0"), s.client.Addr4()))
	a.config["peers"] = "198.51.100.2"
	b.config["peers"] = "[10.2.0.1, 198.51.100.2]"
	s.launchRouters()
	b.awaitFinding("other hosts", "note", "this host seems to be behind NAT")
	require.NotContains(t, fmt.Sprint(a.awaitFinding("health", "bad", "it seems to be behind NAT")), "to peers")
}

// An address that one host has at a time is no fault of either.
func TestDoctorBesideVRRP(t *testing.T) {
	logtest.Expect(t, "address-gone")
	s, a, b := newPair(t)
	a.shell("ip addr add 10.2.0.50/32 dev eth0")
	s.configureAll("services", `[{name: web, port: 80, addrs: [10.2.0.@, "fd02::@", 10.2.0.50]}]`)
	s.configureAll("interfaces", "eth0")
	s.launchRouters()
	a.awaitPeers(1)
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		for _, f := range b.doctor() {
			require.NotEqual(t, "bad", f.Level, f)
		}
	}, waitLimit, pollInterval)
	b.awaitFinding("floating addresses", "note", "another host has 10.2.0.50")
}

// If two hosts have the same ID, each names the other, and reports no further problems.
func TestDoctorOfClones(t *testing.T) {
	logtest.Expect(t, "report-refused")
	t.Parallel()
	s := newLAN(t, "a", "b", "c")
	a, b, c := s.hosts[0], s.hosts[1], s.hosts[2]
	a.startRouter()
	a.awaitMetric(`carom_state{state="up"}`, 1)
	b.config["id"] = "a"
	b.startRouter()
	b.awaitMetric(`carom_state{state="up"}`, 1)
	c.startRouter()
	for clone, other := range map[*host]*host{a: b, b: a} {
		require.EventuallyWithT(t, func(t *assert.CollectT) {
			said := make(map[string]string)
			for _, f := range clone.doctor() {
				if f.Host == "a" {
					said[f.What] += f.Text
				}
			}
			require.Contains(t, said["keys and IDs"], fmt.Sprintf(`"a" at %v:6080 and "a" at %v:6080: two hosts claim one ID`, clone.Addr4(), other.Addr4()))
			require.NotContains(t, fmt.Sprint(said), " port ")
		}, waitLimit, pollInterval)
	}
}

// If only a host's router is gone, all say so, and that the host still serves its clients.
func TestNoRouterThere(t *testing.T) {
	s, a, b := newPair(t)
	b.config["pin"] = `""` // so that nothing stays in the kernel
	s.launchRouters()
	a.awaitPeers(1)
	b.stopRouter(unix.SIGKILL)
	a.awaitMetric(`carom_peers{state="down"}`, 1)
	const cure = "host b: no router is running there: start it"
	said, status := a.carom("drain", "b")
	require.NotZero(t, status)
	require.Equal(t, "carom: "+cure+"\n", said)
	require.Regexp(t, "b +- +its router is silent; if the host is on, it serves the clients that dial it", a.mustCarom("status"))
	for _, f := range a.doctor() {
		require.Equal(t, f.Peer == "b", f.Level == "bad", f)
		require.True(t, f.Peer == "" || strings.HasPrefix(f.Text, cure), f)
	}
}

// doctor returns what the doctor finds, whatever it is.
func (h *host) doctor() (list []doctor.Finding) {
	var out bytes.Buffer
	cmd := h.command("doctor", "--json")
	cmd.Stdout = &out
	h.execute(cmd)
	for lines := json.NewDecoder(&out); lines.More(); {
		var f doctor.Finding
		require.NoError(h.t, lines.Decode(&f))
		list = append(list, f)
	}
	return list
}
