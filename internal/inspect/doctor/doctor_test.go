package doctor

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/internal/eligibility/probe"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestCompareName(t *testing.T) {
	addrs := func(text string) (list []netip.Addr) {
		for word := range strings.FieldsSeq(text) {
			list = append(list, netip.MustParseAddr(word))
		}
		return list
	}
	host := func(id, dialled, alsoLists, alsoHas string) namedHost {
		h := namedHost{reports.Member{ID: id, Frontends: addrs(dialled), State: reports.Up}, Description{Lists: addrs(dialled + " " + alsoLists)}}
		for _, a := range addrs(dialled + " " + alsoHas) {
			h.Has = append(h.Has, netip.PrefixFrom(a, a.BitLen()-8))
		}
		return h
	}
	hosts := []namedHost{
		host("a", "192.0.2.1 192.0.2.50 2001:db8::1", "", "192.0.2.60"),
		host("b", "192.0.2.2 2001:db8::2 2001:db8:2::", "192.0.2.50", ""),
		{Member: reports.Member{ID: "c", Frontends: addrs("198.18.0.3"), State: reports.Down}},
	}
	const remove = ", but no running host has that address: remove it"
	for name, tt := range map[string]struct{ found, faults, note string }{
		"one family alone":       {"192.0.2.2 ::ffff:192.0.2.1", "", ""},
		"no name has a prefix":   {"2001:db8::2 2001:db8::1", "", ""},
		"an address in a prefix": {"2001:db8:2::7 2001:db8::1", "", ""},
		"a host is down":         {"192.0.2.1 198.18.0.3", "www includes 198.18.0.3" + remove + "; www lacks 192.0.2.2 of b: add it", ""},
		"a neighbour":            {"192.0.2.2 192.0.2.9", "www includes 192.0.2.9" + remove + "; www lacks 192.0.2.1 or 192.0.2.50 of a: add it", ""},
		"one too many":           {"192.0.2.1 192.0.2.2 203.0.113.1", "www includes 203.0.113.1" + remove, ""},
		"1:1 NAT":                {"203.0.113.1 203.0.113.2", "", "translates them to the addresses of a, b"},
		"one host behind NAT":    {"192.0.2.1 203.0.113.2", "", "translates them to the addresses of b (NAT)"},
		"VRRP":                   {"192.0.2.50", "", ""},
		"VRRP, and not in addrs": {"192.0.2.60", "", "which a has but no service lists"},
	} {
		faults, notes := compareName("www", addrs(tt.found), hosts)
		require.Equal(t, tt.faults, strings.Join(faults, "; "), name)
		require.Equal(t, tt.note == "", len(notes) == 0, "%s: %v", name, notes)
		require.Contains(t, strings.Join(notes, "; "), tt.note, name)
	}
}

func TestClockAhead(t *testing.T) {
	now := time.Now()
	for theirs, want := range map[time.Duration]time.Duration{
		0: 0, time.Second: 0, 2 * time.Second: 0, // which may all be the round trip
		4 * time.Second: 3 * time.Second, -4 * time.Second: -5 * time.Second,
	} {
		require.Equal(t, want, clockAhead(now, 2*time.Second, now.Add(theirs)))
	}
}

func TestConntrackRoom(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, checkConntrackRoom(dir), "nothing is tracked")
	write := func(name, text string) {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	write("nf_conntrack_max", "1000\n")
	write("nf_conntrack_count", "900\n")
	require.NoError(t, checkConntrackRoom(dir))
	write("nf_conntrack_count", "901\n")
	require.ErrorContains(t, checkConntrackRoom(dir), "901 of 1000 entries")
}

func TestHealth(t *testing.T) {
	ownAddr := netip.MustParseAddr("192.0.2.11")
	up := status.Status{State: reports.Up, Members: []reports.Member{{ID: "a", Local: true}, {ID: "b", State: reports.Up}}}
	apart := up
	apart.Members = []reports.Member{{ID: "a", Local: true}, {ID: "b", State: reports.Down}}
	lost := up
	lost.Lost = []netip.Addr{ownAddr}
	blocked := up
	blocked.Members = []reports.Member{
		{ID: "b", State: reports.Up, Node: netip.AddrPortFrom(ownAddr, 6080)},
		{ID: "c", State: reports.Up, OnTimeFor: time.Hour}, {ID: "d", State: reports.Down, OnTimeFor: time.Hour},
	}
	blocked.SyncFailed = []string{"b"}
	blocked.Paths = map[string][]probe.PathStatus{"b": {{Why: "new"}}, "c": {{OK: true}, {Why: "the path is blocked"}}, "d": {{Why: "silent"}}}
	ill := up
	ill.Services = map[string]status.ServiceState{"web": {}, "game": {Healthy: true}}
	director := ill
	ill.Members = append([]reports.Member{{Local: true, Services: []reports.ServiceReport{{ID: reports.HashService("web"), Weight: 1}}}}, up.Members...)
	for _, tt := range []struct {
		status   status.Status
		refusing bool
		text     string
		err      string
	}{
		{up, true, "up", ""},
		{director, false, "up", ""},
		{apart, false, "alone", ""},
		{apart, true, "", "this host cannot join the others: this host refuses reports"},
		{lost, false, "", "this host has lost the addresses [192.0.2.11]"},
		{blocked, false, "up\npeer b: " + noChannel + "\npeer c: the path is blocked", ""},
		{ill, false, "up\nservice web: its server is unhealthy: it does not listen, or fails its check", ""},
	} {
		h := Host{Status: &tt.status}
		if tt.refusing {
			h.Refusal = "this host refuses reports"
		}
		health, err := h.CheckHealth()
		if tt.err != "" {
			require.ErrorContains(t, err, tt.err)
		} else {
			require.NoError(t, err)
			require.Equal(t, tt.text, health.String())
		}
	}
}

// Only faults are findings. Paths and servers that fail their checks have their own.
func TestExclusionsAreExamined(t *testing.T) {
	s := status.Status{ID: "a", Exclusions: []checks.Exclusion{
		{Service: "web", Host: "b", Reason: "no-answers", Why: "it is ill", Fault: true},
		{Service: "web", Host: "e", Reason: "unhealthy", Why: "it is dead", Fault: true},
		{Service: "web", Host: "f", Reason: "check-timeout", Why: "it hangs", Fault: true},
		{Service: "web", Host: "c", Reason: "draining", Why: "it drains"},
		{Service: "web", Host: "d", Frontend: netip.MustParseAddr("192.0.2.1"), Reason: "path-broken", Why: "lost", Fault: true},
	}}
	f := &findings{host: "a"}
	examineExclusions(f, &s)
	require.Equal(t, []Finding{{"a", "b", "eligibility", "bad", "b gets no new connections of web from a: it is ill", ""}}, f.list)
}

func TestRouterThatFellBehindIsNoted(t *testing.T) {
	for at, isNoted := range map[time.Time]bool{{}: false, time.Now().Add(-time.Minute): true, time.Now().Add(-2 * time.Hour): false} {
		var f findings
		examineHost(&f, &status.Status{LastBehind: at})
		require.Equal(t, isNoted, slices.ContainsFunc(f.list, func(f Finding) bool { return f.What == "keeping up" }), at)
	}
}

func TestLROThatStaysOnIsAFault(t *testing.T) {
	const warning = `run "ethtool -K eth0 lro off"`
	var f findings
	examineHost(&f, &status.Status{LROWarnings: []string{warning}})
	require.Contains(t, f.list, Finding{What: "offloads", Level: "bad", Text: warning})
}

func TestWhyNotBPFIsNoted(t *testing.T) {
	examine := func(why string) string {
		f := &findings{host: "a"}
		examineHost(f, &status.Status{Datapath: "userspace", WhyNotBPF: why})
		return fmt.Sprint(f.list)
	}
	require.NotContains(t, examine(""), datapath.BPFUnusable)
	require.Contains(t, examine("it lacks CAP_BPF"), "note "+datapath.BPFUnusable+": it lacks CAP_BPF")
}

func TestSummarize(t *testing.T) {
	require.Equal(t, []string{
		"a, b: a note",
		"b has a narrow path from a: 1400; likewise from a to c, b to a",
		"c has a narrow path from b: 1300",
	}, Summarize([]Finding{
		{Host: "a", Text: "a note"}, {Host: "b", Text: "a note"}, {Host: "c", Level: "ok"},
		{Host: "a", Peer: "b", Text: "b has a narrow path from a: 1400"},
		{Host: "b", Peer: "a", Text: "a has a narrow path from b: 1400"},
		{Host: "a", Peer: "c", Text: "c has a narrow path from a: 1400"},
		{Host: "b", Peer: "c", Text: "c has a narrow path from b: 1300"},
	}))
}

func TestDryRunWithUnhealthyHosts(t *testing.T) {
	sound := dryRunHost{"a", status.DryRun{HasWaits: true, Waits: price.Waits{Seconds: 600, Conns: 100, Waited: 10}}}
	overloaded := dryRunHost{"b", status.DryRun{HasWaits: true, Unhealthy: true, Waits: price.Waits{Seconds: 600, Conns: 100, Waited: 200}}}
	dead := dryRunHost{"c", status.DryRun{HasWaits: true, Unhealthy: true, Waits: price.Waits{Seconds: 600}}}
	require.Contains(t, judgeDryRun([]dryRunHost{sound, overloaded}), "would help")
	require.Contains(t, judgeDryRun([]dryRunHost{sound, sound, dead}), "would not help")
	require.Contains(t, judgeDryRun([]dryRunHost{dead, dead}), "nothing to compare")
}

func TestJudgeDryRun(t *testing.T) {
	const ms = time.Millisecond
	for name, tt := range map[string]struct {
		connsAtB        float64
		atA, atB, price time.Duration
		want            string
	}{
		"uneven":            {100, 900 * ms, 400 * ms, 0, "would help: in the last 10m0s, clients waited 900ms at a and 400ms at b"},
		"the other way":     {100, 400 * ms, 900 * ms, 0, "900ms at b and 400ms at a"},
		"worth a long way":  {100, 900 * ms, 400 * ms, 90 * ms, "would help"},
		"not worth the way": {100, 900 * ms, 400 * ms, 450 * ms, "would not help: in the last 10m0s"},
		"even":              {100, 500 * ms, 420 * ms, 0, "would not help"},
		"chance of samples": {20, 1 * ms, 15 * ms, 0, "would not help"},
		"few clients":       {5, 900 * ms, 400 * ms, 0, "too few clients to tell: in the last 10m0s, b had"},
	} {
		host := func(id, peer string, conns float64, mean time.Duration) dryRunHost {
			waits := price.Waits{Seconds: 600, Conns: conns, Waited: conns * mean.Seconds()}
			return dryRunHost{id, status.DryRun{HasWaits: true, Waits: waits, Prices: map[string]time.Duration{peer: tt.price}}}
		}
		require.Contains(t, judgeDryRun([]dryRunHost{host("a", "b", 100, tt.atA), host("b", "a", tt.connsAtB, tt.atB)}), tt.want, name)
	}
}

func TestLossIsNamedOnce(t *testing.T) {
	for name, tt := range map[string]struct {
		measured lossTable
		want     []string
	}{
		"none":                         {lossTable{"a": nil, "b": nil}, nil},
		"two hosts":                    {lossTable{"a": {"b": 28}, "b": {"a": 31}}, []string{"between a and b loses about 31 %"}},
		"one path":                     {lossTable{"a": nil, "b": {"a": 31}, "c": nil}, []string{"between a and b"}},
		"a host that does not respond": {lossTable{"a": {"b": 40}, "c": {"b": 50}}, []string{"b loses about 45 % of its packets on the paths to a, c,"}},
		"a host and a path":            {lossTable{"a": {"b": 9, "c": 9, "d": 9, "e": 9}, "d": {"e": 20}}, []string{"a loses", "between d and e"}},
		"between two sites":            {lossTable{"a": {"c": 9, "d": 9, "e": 9}, "b": {"c": 9, "d": 9, "e": 9}}, slices.Repeat([]string{"the path between"}, 6)},
		"all paths":                    {lossTable{"a": {"b": 9, "c": 9}, "b": {"c": 9}}, []string{"most paths of a, b, c lose"}},
	} {
		described := make(map[string]Description)
		for host, byPeer := range tt.measured {
			paths := make(map[string][]probe.PathStatus)
			for peer, percent := range byPeer {
				paths[peer] = []probe.PathStatus{{Loss: percent}}
			}
			described[host] = Describe(&status.Status{Paths: paths})
		}
		lines := Summarize(JudgeLoss(described))
		require.Len(t, lines, len(tt.want), name)
		for i, want := range tt.want {
			require.Contains(t, lines[i], want, name)
		}
	}
}

func TestSettingsAreComparedAmongTheHostsOfAService(t *testing.T) {
	web := func(port, policy string) Description {
		return Description{Settings: []status.CommonSetting{
			{Service: "web", Key: "port", Value: port, Required: true},
			{Service: "web", Key: "policy", Value: policy},
		}}
	}
	described := map[string]Description{"a": web("80", "stay"), "b": web("80", "stay"), "without the service": {}}
	require.Empty(t, Summarize(CompareSettings(described)))

	described["c"] = web("81", "rr")
	found := CompareSettings(described)
	require.Len(t, found, 2)
	require.Contains(t, found[0].Text, "port of service web is 80 on a, b, but 81 on c")
	require.Equal(t, "bad", found[0].Level)
	require.Equal(t, "note", found[1].Level, "policies may differ on purpose")
}

func TestHashIsNotedWithDistantPeers(t *testing.T) {
	s := &status.Status{ID: "a", Distances: map[string]probe.Distance{"b": {}}, Services: map[string]status.ServiceState{
		"web":   {Persistence: time.Minute, IsHashed: true},
		"pools": {Persistence: time.Minute},
		"cache": {IsHashed: true},
	}}
	require.Empty(t, ExamineDistances(s), "on a LAN")

	s.Distances["c"] = probe.Distance{IsFar: true, RoundTrip: 80 * time.Millisecond}
	findings := ExamineDistances(s)
	require.Len(t, findings, 2)
	require.Contains(t, findings[0].Text, "distant: c (80ms)")
	require.EqualValues(t, "note", findings[1].Level)
	require.Regexp(t, "^service web is persistent.*policy: least-connections", findings[1].Text)
}

func TestAdviceNamesWhatADryRunLacks(t *testing.T) {
	for _, run := range []status.DryRun{{}, {HasPersistence: true}, {HasDirect: true}, {HasPersistence: true, HasDirect: true}} {
		found := JudgeDryRuns(map[string]Description{"a": {DryRuns: map[string]status.DryRun{"web": run}}})
		require.Len(t, found, 1)
		require.Equal(t, !run.HasPersistence, strings.Contains(found[0].Text, "set persistence"), found[0].Text)
		require.Equal(t, !run.HasDirect, strings.Contains(found[0].Text, "list them in direct"), found[0].Text)
		require.Equal(t, !run.HasDirect, strings.Contains(found[0].Text, "an old balancer"), found[0].Text)
	}
}
