package command

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	loadinfo "github.com/carom-dpr/carom/internal/reports"
)

// Without findings nothing is printed. Findings about a single host name it.
func TestShowFindings(t *testing.T) {
	var out bytes.Buffer
	require.NoError(t, showFindings(&out, nil))
	require.Empty(t, out.String())
	require.NoError(t, showFindings(&out, []finding{
		{"a", "", "health", "bad", "service web: its server is unhealthy"}, {"b", "", "health", "ok", ""}, {"b", "a", "paths", "bad", "b redirects nothing to a"},
		{"a", "", "start", "note", "a warning"}, {"a", "", "start", "bad", "an error"},
	}))
	require.Equal(t, `      CHECK                  TIMES
bad   health                 2
      - a: service web: its server is unhealthy
bad   paths                  1
      - b redirects nothing to a
bad   start                  2
      - a: a warning
      - a: an error
`, out.String())
}

func TestDoctorOfUnknownBackup(t *testing.T) {
	r := start(t, string(editedSettings(t, "port: 80", "port: 80\n    backup: [a, h9]")))
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		_, out, _ := r.call("doctor")
		require.Contains(c, out, `service web has the backup "h9", but no such host is known: start it, or give one of a`)
		require.Equal(c, 1, strings.Count(out, "has the backup"), out)
	}, time.Minute, 50*time.Millisecond)
}

// All hosts list an address, and only one has it.
func TestStatusBesideVRRP(t *testing.T) {
	vip := []netip.Addr{netip.MustParseAddr("192.0.2.100")}
	broken := []pathView{{Service: "web", Frontend: netip.AddrPortFrom(vip[0], 80), Mode: "unreached", Why: "blocked"}}
	members := []loadinfo.Member{{ID: "a", Frontends: vip}, {ID: "b", Frontends: vip}, {ID: "c", Frontends: vip}}
	hosts := []hostView{
		{ID: "a", Paths: map[string][]pathView{"b": broken}}, {ID: "b", Lacks: vip, Paths: map[string][]pathView{"c": broken}}, {ID: "c", Lacks: vip},
	}
	require.Equal(t, []addressView{{Addr: vip[0], Owner: "a", By: "a"}}, viewAddresses(members, hosts))
	text := strings.Join(clusterRemarks(&clusterView{Host: "a", Hosts: hosts}), "\n")
	require.Contains(t, text, "a redirects no connections of web to b: b does not have 192.0.2.100 now")
	require.NotContains(t, text, "blocked")
	require.NotContains(t, text, "b redirects")

	hosts[0].Lacks = vip
	require.Contains(t, viewAddresses(members, hosts), addressView{Addr: vip[0], Owner: "a", Why: "a does not have it"})
}

func TestCompareName(t *testing.T) {
	addrs := func(text string) (list []netip.Addr) {
		for word := range strings.FieldsSeq(text) {
			list = append(list, netip.MustParseAddr(word))
		}
		return list
	}
	host := func(id, dialled, alsoLists, alsoHas string) namedHost {
		h := namedHost{loadinfo.Member{ID: id, Frontends: addrs(dialled), State: loadinfo.Up}, addressing{Lists: addrs(dialled + " " + alsoLists)}}
		for _, a := range addrs(dialled + " " + alsoHas) {
			h.Has = append(h.Has, netip.PrefixFrom(a, a.BitLen()-8))
		}
		return h
	}
	hosts := []namedHost{
		host("a", "192.0.2.1 192.0.2.50 2001:db8::1", "", "192.0.2.60"),
		host("b", "192.0.2.2 2001:db8::2 2001:db8:2::", "192.0.2.50", ""),
		{Member: loadinfo.Member{ID: "c", Frontends: addrs("198.18.0.3"), State: loadinfo.Down}},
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

// If a client has dialled an address in a prefix, the prefix's host is named.
func TestFlowAtPrefix(t *testing.T) {
	film := &flowEntry{Frontend: netip.MustParseAddrPort("[2001:db8:2::7]:80")}
	view := mergeFlow(map[string]*flowEntry{"a": film}, map[netip.Addr]string{netip.MustParseAddr("2001:db8:2::"): "b"})
	require.Equal(t, "b", view.EntryHost)
	require.Equal(t, "a", view.ServingHost)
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

// If a command fails, it prints one line that says how to fix it.
func TestErrorsSayWhatToDo(t *testing.T) {
	r := start(t, goodSettings)
	for args, want := range map[string]struct {
		status int
		says   string
	}{
		"drain nobody":               {exitUsage, `there is no host "nobody": give one of a`},
		"forget nobody":              {exitUsage, `there is no host "nobody": give one of a`},
		"forget a":                   {exitFailed, `"a" is this host`},
		"forget":                     {exitUsage, "see carom forget --help"},
		"flows --host nobody":        {exitUsage, `there is no host "nobody": give one of a`},
		"flows --service mail":       {exitUsage, `there is no service "mail": give one of web`},
		"flows --limit -3":           {exitUsage, `limit "-3": give a number, or 0 for all`},
		"explain 192.0.2.7:4711":     {exitFailed, "no host has a connection from 192.0.2.7:4711"},
		"explain www":                {exitUsage, `client "www": give its address`},
		"flows --client x":           {exitUsage, `client "x": give its address`},
		"drain --wait --timeout 1ms": {exitFailed, "wait longer with --timeout"},
	} {
		status, _, errs := r.call(args)
		require.Equal(t, want.status, status, "%s: %s", args, errs)
		require.Regexp(t, `^carom: [^\n]*\n$`, errs)
		require.Contains(t, errs, want.says)
	}
	for _, args := range []string{"undrain ", "flows --host "} {
		var out, errs bytes.Buffer
		require.Equal(t, exitOK, Run(append([]string{"__complete"}, strings.Split("--socket "+r.initial.socket+" "+args, " ")...), &out, &errs))
		require.Equal(t, "a\n:4\n", out.String())
	}
	refused := &net.OpError{Op: "dial", Net: "unix", Err: os.NewSyscallError("connect", syscall.EACCES)}
	require.ErrorContains(t, newAPIClient("/run/s").explainDialError(refused), "only root and the router's group may open /run/s: use sudo")
}

// A peer of another version is shown with the figures of its reports, and how to fix it.
func TestOldPeer(t *testing.T) {
	withNode(t, func(s *testNode) {
		r := s.router()
		view := r.viewCluster(s.t.Context(), true)
		require.Equal(t, 3, view.Hosts[1].Services["web"].Connections)
		require.Contains(t, view.Hosts[1].Error, "its version of carom does not support this: upgrade it")
		require.Empty(t, view.WhyNot)
	})
}

// If another host does not respond, the error says what to do, not just what the network reported.
func TestCallErrorsSayWhatToDo(t *testing.T) {
	for _, tt := range []struct{ said, want error }{
		{nil, nil}, {syscall.ECONNREFUSED, errNoRouter}, {context.DeadlineExceeded, errNoResponse}, {io.EOF, errClosed},
		{errors.ErrUnsupported, errUnsupported}, {errNoRouter, errNoRouter},
	} {
		said := tt.said
		if said != nil {
			said = fmt.Errorf("control: %w", said)
		}
		require.ErrorIs(t, explainCallError("b", said), tt.want)
	}
}
