//go:build !linux

package daemon

import (
	"context"

	"github.com/carom-dpr/carom/internal/command/config"
)

func checkUnitHasAccess(context.Context, *config.Settings) error { return nil }
