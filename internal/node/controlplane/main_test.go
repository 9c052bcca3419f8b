package controlplane_test

import (
	"log/slog"
	"net/netip"
	"os"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestMain(m *testing.M) {
	skip.SpareProcessors()
	slog.SetDefault(slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn})))
	goleak.VerifyTestMain(m)
}

// dialFor is how long a client tries to connect.
const dialFor = 10 * time.Second

const insiderIncarnation = 7

// newReport returns the report of a host at the address with plenty of spare capacity.
func newReport(id string, at netip.AddrPort, frontends ...netip.Addr) reports.Report {
	return reports.Report{
		ID: id, Incarnation: insiderIncarnation, Seq: 1, Weight: 1000, Node: at, Frontends: frontends, Resources: reports.UnknownResources,
		Services: []reports.ServiceReport{{ID: reports.HashService("web"), Weight: 1000, Healthy: true, Frontends: frontends}},
	}
}
