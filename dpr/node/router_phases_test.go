package node

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNewFlowRules(t *testing.T) {
	for name, test := range map[string]struct {
		given serviceFacts
		want  newFlowRules
	}{
		"an ordinary day": {
			serviceFacts{},
			newFlowRules{judgesShares: true},
		},
		"a router that joins still follows bindings": {
			serviceFacts{phase: phaseJoining},
			newFlowRules{mustStay: true, noTrials: true},
		},
		"so does one that learns the sessions of a known service": {
			serviceFacts{phase: phaseLearningSessions},
			newFlowRules{mustStay: true, noTrials: true, learnsSessions: true},
		},
		"no binding moves the sessions of a new service": {
			serviceFacts{phase: phaseLearningNewService},
			newFlowRules{mustStay: true, noTrials: true, learnsSessions: true, ignoresBindings: true},
		},
		"an overloaded router fails open": {
			serviceFacts{isBehind: true},
			newFlowRules{failsOpen: true, noTrials: true, judgesShares: true},
		},
		"but not for a persistent service": {
			serviceFacts{isBehind: true, kernelDoesHarm: true},
			newFlowRules{needsRouter: true, judgesShares: true},
		},
		"nor for clients that wait for a restart": {
			serviceFacts{isBehind: true, isStarting: true},
			newFlowRules{needsRouter: true},
		},
		"a router that ends still redirects the flows that are not to wait for the next": {
			serviceFacts{isBehind: true, kernelDoesHarm: true, skipsWait: true},
			newFlowRules{needsRouter: true, skipsWait: true, judgesShares: true},
		},
		"there is no wait to skip if no peer could serve": {
			serviceFacts{skipsWait: true},
			newFlowRules{judgesShares: true},
		},
		"a host that redirects nothing keeps even the clients of its peers": {
			serviceFacts{noRedirects: true},
			newFlowRules{mustStay: true, ignoresBindings: true, judgesShares: true},
		},
		"a dry run makes no client of a persistent service wait for the router": {
			serviceFacts{isDryRun: true, kernelDoesHarm: true},
			newFlowRules{noTrials: true, ignoresBindings: true, judgesShares: true},
		},
		"a dry run needs the router where the server must get no flow": {
			serviceFacts{isDryRun: true, kernelDoesHarm: true, isLocalExcluded: true},
			newFlowRules{needsRouter: true, noTrials: true, ignoresBindings: true, judgesShares: true},
		},
	} {
		require.Equal(t, test.want, test.given.deriveRules(), name)
	}
}
