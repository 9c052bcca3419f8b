package node

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestConduct(t *testing.T) {
	for name, test := range map[string]struct {
		given situation
		want  conduct
	}{
		"an ordinary day": {
			situation{},
			conduct{judgesShares: true},
		},
		"a router that joins still follows bindings": {
			situation{phase: phaseJoining},
			conduct{mustStay: true, noTrials: true},
		},
		"so does one that learns the sessions of a known service": {
			situation{phase: phaseLearningSessions},
			conduct{mustStay: true, noTrials: true, learnsSessions: true},
		},
		"no binding moves the sessions of a new service": {
			situation{phase: phaseLearningNewService},
			conduct{mustStay: true, noTrials: true, learnsSessions: true, ignoresBindings: true},
		},
		"an overloaded router fails open": {
			situation{isBehind: true},
			conduct{failsOpen: true, noTrials: true, judgesShares: true},
		},
		"but not for a persistent service": {
			situation{isBehind: true, kernelDoesHarm: true},
			conduct{needsRouter: true, judgesShares: true},
		},
		"nor for clients that wait for a restart": {
			situation{isBehind: true, isStarting: true},
			conduct{needsRouter: true},
		},
		"a router that ends still redirects the flows that are not to wait for the next": {
			situation{isBehind: true, kernelDoesHarm: true, skipsWait: true},
			conduct{needsRouter: true, skipsWait: true, judgesShares: true},
		},
		"there is no wait to skip if no peer could serve": {
			situation{skipsWait: true},
			conduct{judgesShares: true},
		},
		"a host that redirects nothing keeps even the clients of its peers": {
			situation{noRedirects: true},
			conduct{mustStay: true, ignoresBindings: true, judgesShares: true},
		},
		"a dry run makes no client of a persistent service wait for the router": {
			situation{isDryRun: true, kernelDoesHarm: true},
			conduct{noTrials: true, ignoresBindings: true, judgesShares: true},
		},
		"a dry run needs the router where the server must get no flow": {
			situation{isDryRun: true, kernelDoesHarm: true, isLocalExcluded: true},
			conduct{needsRouter: true, noTrials: true, ignoresBindings: true, judgesShares: true},
		},
	} {
		require.Equal(t, test.want, test.given.conduct(), name)
	}
}
