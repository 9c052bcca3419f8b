package command

import (
	"bytes"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/doctor"
)

// Without findings nothing is printed. Findings about a single host name it.
func TestShowFindings(t *testing.T) {
	var out bytes.Buffer
	require.NoError(t, showFindings(&out, nil))
	require.Empty(t, out.String())
	require.NoError(t, showFindings(&out, []doctor.Finding{
		{Host: "a", Peer: "", What: "health", Level: "bad", Text: "service web: its server is unhealthy"}, {Host: "b", Peer: "", What: "health", Level: "ok", Text: ""}, {Host: "b", Peer: "a", What: "paths", Level: "bad", Text: "b redirects nothing to a"},
		{Host: "a", Peer: "", What: "start", Level: "note", Text: "a warning"}, {Host: "a", Peer: "", What: "start", Level: "bad", Text: "an error"},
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
	broken := []inspect.Path{{Service: "web", Frontend: netip.AddrPortFrom(vip[0], 80), Mode: "unreached", Why: "blocked"}}
	hosts := []inspect.Host{
		{ID: "a", Paths: map[string][]inspect.Path{"b": broken}}, {ID: "b", Lacks: vip, Paths: map[string][]inspect.Path{"c": broken}}, {ID: "c", Lacks: vip},
	}
	text := strings.Join(clusterRemarks(&inspect.Cluster{Host: "a", Hosts: hosts}), "\n")
	require.Contains(t, text, "a redirects no connections of web to b: b does not have 192.0.2.100 now")
	require.NotContains(t, text, "blocked")
	require.NotContains(t, text, "b redirects")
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
}

// A peer of another version is shown with the figures of its reports, and how to fix it.
func TestOldPeer(t *testing.T) {
	withNode(t, func(s *testNode) {
		view := s.cluster()
		require.Equal(t, 3, view.Hosts[1].Services["web"].Connections)
		require.Contains(t, view.Hosts[1].Error, "its version of carom does not support this: upgrade it")
		require.Empty(t, view.WhyNot)
	})
}
