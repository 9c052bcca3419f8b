package endtoend

import (
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In this situation a router makes a guess. Whether that is right or wrong, it may only stop redirects.
var guessSituations = []situation{
	{name: "lossy-host", warns: []string{logtest.Redispatches}, play: avoidLossyHost},
}

// avoidLossyHost drops a third of the packets for h2. The clients of h1 must not feel that.
func avoidLossyHost(s *site) {
	h1 := s.host(1)
	require.NoError(s.t, s.lab.SetLosses(lab.Loss{To: []*lab.Host{s.host(2).Host}, OneIn: 3}))
	if !s.control {
		h1.awaitEjection("h2", eligibility.PathLossy)
	}
	served := s.countServers(h1, 30)
	require.Equal(s.t, 30, served["h1"]+served["h3"], served)
	require.NoError(s.t, s.lab.SetLosses())
	if s.control {
		return
	}
	require.Positive(s.t, served["h3"])
	await(s.t, "h2 serves clients of h1 again", func() (string, bool) { return "", s.countServers(h1, 6)["h2"] > 0 })
}
