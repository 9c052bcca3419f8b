package eligibility

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestPersistenceVerdicts(t *testing.T) {
	var (
		well     = Host{}
		stale    = Host{Stale: true}
		joining  = Host{Joining: true}
		draining = Host{Draining: true}
		stopped  = Host{Draining: true, Stopped: true}
		unprobed = Host{Paths: []Path{{Frontend: first, Probe: ProbePending}}}
		broken   = Host{Paths: []Path{{Frontend: first, Probe: ProbeFailed}}}
	)
	// A story has a host's state for each second. Its clients go there, wait or move.
	for name, tt := range map[string]struct {
		story []Host
		want  string
	}{
		"a router restarts":      {[]Host{stopped, stopped, joining, broken, unprobed, well}, "wait wait wait wait wait go"},
		"it stays away":          {[]Host{stale, stale, stale, stale, stale, stale, stale, joining, well, stale}, "wait wait wait wait wait wait move move go wait"},
		"the host dies":          {[]Host{stale, {Stale: true, Unreachable: true}}, "wait move"},
		"it drains, and stops":   {[]Host{draining, stopped}, "move move"},
		"this host drains":       {[]Host{{Local: true, Draining: true}}, "move"},
		"it drains, and starts":  {[]Host{{Local: true, Draining: true, Joining: true}, {Local: true, Draining: true}}, "wait move"},
		"its server fails":       {[]Host{{Check: CheckFails}, joining}, "move move"},
		"its path breaks":        {[]Host{broken, broken}, "move move"},
		"it is ejected":          {[]Host{{Ejection: EjectedNoReplies}, {Paths: []Path{{Frontend: first, Ejected: true}}}}, "go go"},
		"this router starts":     {[]Host{{Local: true, Joining: true}, {Local: true, Joining: true, Check: CheckFails}}, "go wait"},
		"it is no longer needed": {[]Host{{Backup: 1}}, "move"},
	} {
		var p Outages
		var got []string
		for second, h := range tt.story {
			h.Weight = 1
			hosts := []Host{h, {ID: "other", Weight: 1}}
			switch s := p.Evaluate(hosts, Evaluate(hosts, false), time.Unix(int64(second), 0))[0]; {
			case s.Usable:
				got = append(got, "go")
			case s.ReturnsSoon:
				got = append(got, "wait")
			default:
				got = append(got, "move")
			}
		}
		require.Equal(t, tt.want, strings.Join(got, " "), name)
	}
}
