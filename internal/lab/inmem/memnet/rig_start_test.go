package memnet

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"testing"

	"go.uber.org/goleak"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/node/access"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/platform/platformtest"
)

func TestMain(m *testing.M) {
	skip.SpareProcessors()
	slog.SetDefault(slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn})))
	goleak.VerifyTestMain(m)
}

// startOn starts a node on the parts, as the command starts its own.
func startOn(cfg node.Config, parts platform.Parts) (*node.Node, error) {
	cfg.RequireRouter = true
	return access.Command{Config: cfg}.Start(platformtest.Prepared{Parts: parts})
}

// keep returns a function that closes the node when ctx is done.
func keep(n *node.Node) func(context.Context) error {
	return func(ctx context.Context) error { return errors.Join(n.Wait(ctx), n.Close()) }
}
