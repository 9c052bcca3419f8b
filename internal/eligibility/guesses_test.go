package eligibility

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// withPaths gives each peer a path.
func withPaths(hosts []Host) []Host {
	for i := range hosts {
		if !hosts[i].Local {
			hosts[i].Paths = []Path{{Frontend: first}}
		}
	}
	return hosts
}

// avoided returns an x for each host that a guess keeps all redirects away from, and a dot for the others.
func avoided(hosts []Host) string {
	return marks(HeedGuesses(hosts, Evaluate(hosts, false)), func(a *Avoidance) bool { return a.IsTotal })
}

func TestGuessIsHeededOnlyWhileAnotherHostCanServe(t *testing.T) {
	for name, suspect := range map[string]func(*Host){
		"loss":       func(h *Host) { h.Lossy = true },
		"server":     func(h *Host) { h.Ejection = EjectedTooQuick },
		"handshake":  func(h *Host) { h.Paths = []Path{{Frontend: first, Ejected: true}}[:len(h.Paths)] },
		"completion": func(h *Host) { h.Paths = []Path{{Frontend: first, Completion: PathOutlier}}[:len(h.Paths)] },
	} {
		// The letters are those of hostsWithChecks, and capitals are suspected.
		for letters, want := range map[string]string{
			"pPp": ".x.",
			"Ppp": "...", // a host keeps its own clients
			"PPP": ".xx",
			"fPp": ".x.",
			"fPP": "...",
			"dPf": "...",
			"pFp": "...", // a fact excludes it, so it gets no trials
		} {
			hosts := withPaths(hostsWithChecks(strings.ToLower(letters)))
			for i, letter := range letters {
				if letter < 'a' {
					suspect(&hosts[i])
				}
			}
			require.Equal(t, want, avoided(hosts), "%s: %s", name, letters)
		}
	}
}

func TestGuessCallsUpNoBackup(t *testing.T) {
	hosts := withPaths(hostsWithChecks("fppp"))
	hosts[2].Backup = 1
	hosts[3].Backup = 2
	hosts[1].Ejection = EjectedNoReplies
	hosts[3].Ejection = EjectedNoReplies
	require.Equal(t, "x.xx", marks(Evaluate(hosts, false), isExcluded))
	require.Equal(t, "....", avoided(hosts))
}

func TestEachFrontendNeedsItsOwnAlternative(t *testing.T) {
	hosts := hostsWithChecks("dpp")
	hosts[1].Ejection = EjectedNoReplies
	hosts[1].Paths = []Path{{Frontend: first}, {Frontend: second}}
	hosts[2].Paths = []Path{{Frontend: first}, {Frontend: second, NoCounterpart: true}}
	a := HeedGuesses(hosts, Evaluate(hosts, false))[1]
	require.False(t, a.IsTotal)
	require.Equal(t, []Unserved{{first, newCause(NoReplies)}}, a.Ejected)
}

func TestLossKeepsNoFlowAtAServerThatAnswersNobody(t *testing.T) {
	hosts := withPaths(hostsWithChecks("ppp"))
	hosts[1].Lossy = true
	hosts[2].Lossy = true
	hosts[2].Ejection = EjectedNoReplies
	avoidances := HeedGuesses(hosts, Evaluate(hosts, true))
	require.False(t, avoidances[1].ReleasesUnreplied)
	require.True(t, avoidances[2].ReleasesUnreplied)
}

func TestNothingIsAvoidedWithoutAGuessOrAnAlternative(t *testing.T) {
	hosts := withPaths(hostsWithChecks("pp"))
	require.Zero(t, HeedGuesses(hosts, Evaluate(hosts, true))[1])
	hosts[1].Ejection = EjectedNoReplies
	require.NotZero(t, HeedGuesses(hosts, Evaluate(hosts, true))[1])
	hosts[0].Draining = true
	require.Zero(t, HeedGuesses(hosts, Evaluate(hosts, true))[1])
}
