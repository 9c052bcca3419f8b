//go:build !linux

package daemon

import (
	"context"

	"github.com/carom-dpr/carom/internal/command/config"
)

// A unit is the installed carom.service. Only Linux has one.
type unit struct{}

func findUnit(context.Context, *config.Settings) *unit            { return nil }
func (*unit) checkAccess(context.Context, *config.Settings) error { return nil }
func (*unit) checkPin(context.Context, *config.Settings) error    { return nil }
