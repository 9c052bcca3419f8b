package eligibility

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestBackups(t *testing.T) {
	// The last host is the first backup, and the one before it the second.
	withBackups := func(checks string) []Host {
		hosts := hostsWithChecks(checks)
		hosts[2].Backup, hosts[3].Backup = 2, 1
		return hosts
	}
	for checks, excluded := range map[string]string{
		"pppp": "..xx",
		"fppp": "x.xx",
		"ffpp": "xxx.",
		"dfpp": "xxx.",
		"ttpp": "xxx.",
		"ffpf": "xx.x",
		"ffff": "xxxx",
	} {
		require.Equal(t, excluded, marks(Evaluate(withBackups(checks), false), isExcluded), checks)
	}

	hosts := withBackups("pfpp")
	hosts[0].Joining = true
	verdicts := Evaluate(hosts, false)
	new(Outages).AwaitPrimaries(hosts, verdicts, time.Now())
	require.Equal(t, "xxxx", marks(verdicts, isExcluded), "a router that starts may hear of a backup first")
}

func TestStrictHostsAreNoFallbackWhileUnhealthy(t *testing.T) {
	for checks, noFallback := range map[string]string{"pf": ".x", "ff": "xx", "tp": "x.", "tt": "xx", "ll": "..", "df": ".x"} {
		hosts := hostsWithChecks(checks)
		require.NotContains(t, marks(Evaluate(hosts, true), func(v *Verdict) bool { return v.NoFallback }), "x", checks)
		hosts[0].Strict, hosts[1].Strict = true, true
		require.Equal(t, noFallback, marks(Evaluate(hosts, true), func(v *Verdict) bool { return v.NoFallback && v.Failing }), checks)
	}
}

func TestServingBackupGoesOnWhileAPrimaryJoins(t *testing.T) {
	for _, hasServed := range []bool{false, true} {
		var outages Outages
		hosts := []Host{{ID: "backup", Backup: 1}, {ID: "primary"}}
		if hasServed {
			outages.AwaitPrimaries(hosts[:1], make([]Verdict, 1), time.Now())
		}
		verdicts := []Verdict{{}, {Cause: newCause(Joining)}}
		outages.AwaitPrimaries(hosts, verdicts, time.Now())
		require.Equal(t, hasServed, verdicts[0].Eligible())
	}
}
