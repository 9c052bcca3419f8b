package cluster_test

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestSlowlyVerifiedHostJoinsWithItsLatestReport(t *testing.T) {
	m := cluster.New(cluster.Config{ID: "a", Period: reports.DefaultPeriod})
	now := time.Now()
	hear := func(incarnation, seq uint64) []cluster.Request {
		now = now.Add(reports.DefaultPeriod)
		report := &reports.Report{ID: "b", Node: netip.MustParseAddrPort("192.0.2.2:6080"), Incarnation: incarnation, Seq: seq}
		heard := cluster.Event{Request: cluster.Request{Kind: cluster.UnverifiedReport, Report: report, Sent: now}}
		return m.Step(cluster.Input{Now: now, Events: []cluster.Event{heard}}).Requests
	}
	requests := hear(2, 1)
	require.Len(t, requests, 1)
	require.Empty(t, hear(2, 3))
	lastHeard := now
	hear(2, 2)  // a replay
	hear(1, 99) // and one of an earlier router

	report, received := m.LatestReport(&cluster.Event{Request: requests[0], OK: true})
	require.EqualValues(t, 3, report.Seq)
	require.Equal(t, lastHeard, received)
}
