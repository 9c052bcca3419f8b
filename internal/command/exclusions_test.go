package command

import (
	"net/netip"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/status"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

func TestExclusionsAreShown(t *testing.T) {
	s := status.Status{ID: "a", Exclusions: []status.Exclusion{
		{Service: "web", Host: "b", Reason: "unhealthy", Why: "it is ill", Fault: true},
		{Service: "web", Host: "c", Reason: "draining", Why: "it drains"},
		{Service: "web", Host: "d", Frontend: netip.MustParseAddr("192.0.2.1"), Reason: "path-broken", Why: "lost", Fault: true},
	}}
	views := viewExclusions(s.Exclusions)
	require.Equal(t, []string{"b gets no new connections of web from a, c: it is ill", "c gets no new connections of web from a: it drains"},
		exclusionRemarks([]hostView{{ID: "a", Exclusions: views}, {ID: "c", Exclusions: views[:1]}}))

	f := &findings{host: "a"}
	examineExclusions(f, &s)
	require.Equal(t, []finding{{"a", "b", "eligibility", "bad", "b gets no new connections of web from a: it is ill"}}, f.list)

	m := &metrics{registry: prometheus.NewRegistry()}
	m.registry.MustRegister(collector(func() status.Status { return s }))
	require.Contains(t, scrape(t, m), `carom_host_excluded{fault="true",frontend="",host="b",reason="unhealthy",service="web"} 1`)

	made, seen := new(choiceLog), snapshotOf(0, 1)
	seen.Hosts[0].Flags |= lb.Unhealthy
	seen.Excluded = map[string]string{"h01": "it is ill"}
	recordingInto(made, policies.PowerOfD{}).Build(seen).Pick(lb.Flow{Conn: 7}, 0)
	c := made.index().byHash[7]
	require.Equal(t, "h01 may get no new connections: it is ill", c.explain("h01").Text)
}
