package controlplane_test

import (
	"context"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A diary records the steps of a stop.
type diary struct {
	mu    sync.Mutex
	steps []string
}

// after waits, and then records a step.
func (d *diary) after(delay time.Duration, step string) {
	time.Sleep(delay)
	d.mu.Lock()
	defer d.mu.Unlock()
	if !slices.Contains(d.steps, step) {
		d.steps = append(d.steps, step)
	}
}

// These parts write into a diary when they end. Those that a step must wait for are slow.
type (
	diaryDatapath struct {
		datapathtest.Idle
		*diary
		engine    *dpr.Engine
		resetTime time.Duration
	}
	diaryTransport struct {
		reports.Transport
		*diary
	}
	diaryListener struct {
		*datapathtest.NullDevice
		*diary
	}
	diaryDevice struct {
		*datapathtest.NullDevice
		datapath *diaryDatapath
	}
)

func (d *diaryDatapath) NewEngine(cfg dpr.Config) (_ *dpr.Engine, err error) {
	d.engine, err = d.Idle.NewEngine(cfg)
	return d.engine, err
}

func (d *diaryDatapath) Run(ctx context.Context) error {
	<-ctx.Done()
	d.after(time.Second, "the workers end")
	return nil
}

func (d *diaryDatapath) Abort([]netip.Addr) (int, error) {
	d.after(d.resetTime, "the connections are reset")
	return 0, nil
}

func (d *diaryDatapath) Close() error {
	d.after(0, "the datapath is closed")
	return nil
}

func (diaryTransport) SetKeys(*reports.Keyring) {}

func (t diaryTransport) Run(ctx context.Context) error {
	<-ctx.Done()
	t.after(time.Minute, "the transport ends")
	return nil
}

func (l diaryListener) Close() error {
	l.after(0, "the control channel ends")
	return l.NullDevice.Close()
}

// lastClient is bound by the last packet of a diaryDevice.
var lastClient = netip.MustParseAddr("203.0.113.77")

func (d diaryDevice) Read([]dpr.Packet) (int, error) {
	<-d.Closed
	d.datapath.after(time.Second, "the last packet passes")
	d.datapath.engine.Control().Bindings.Prove("web", lastClient, time.Now())
	return 0, os.ErrClosed
}

// Run.stop gives the reason for the place of each step.
func TestOrderOfAStop(t *testing.T) {
	// The resets and the transport do not wait for each other. The later steps wait for the slower one.
	t.Run("slow transport", func(t *testing.T) { testOrderOfAStop(t, 0, "the connections are reset", "the transport ends") })
	t.Run("slow resets", func(t *testing.T) {
		testOrderOfAStop(t, 2*time.Minute, "the transport ends", "the connections are reset")
	})
}

func testOrderOfAStop(t *testing.T, resetTime time.Duration, quicker, slower string) {
	file := filepath.Join(t.TempDir(), "bindings")
	synctest.Test(t, func(t *testing.T) {
		d := &diaryDatapath{diary: new(diary), resetTime: resetTime}
		cfg, parts := singleNodeParts()
		cfg.Logger = slog.New(slog.DiscardHandler)
		cfg.Services[0].Persistence = time.Hour
		cfg.PersistenceFile = file
		cfg.Transport = func(reports.TransportConfig) (reports.Transport, error) { return diaryTransport{diary: d.diary}, nil }
		parts.Datapath = d
		parts.Network = d
		parts.Listener = diaryListener{datapathtest.NewNullDevice(), d.diary}
		parts.Device = diaryDevice{datapathtest.NewNullDevice(), d}
		n := startNode(t, cfg, parts)
		time.Sleep(time.Second)
		require.NoError(t, n.Close())
		require.Equal(t, []string{
			"the workers end", quicker, slower, "the control channel ends", "the datapath is closed", "the last packet passes",
		}, d.steps)

		cfg.Transport = nil
		_, parts = singleNodeParts()
		parts.Datapath = d
		parts.Network = d
		next := startNode(t, cfg, parts)
		defer next.Close()
		time.Sleep(time.Second)
		var saved []netip.Addr
		for _, binding := range d.engine.Control().Bindings.All(time.Now()) {
			saved = append(saved, binding.Client)
		}
		require.Equal(t, []netip.Addr{lastClient}, saved, "the bindings are saved last")
	})
}
