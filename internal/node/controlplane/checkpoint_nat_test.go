package controlplane

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/platform"
)

func TestNewPortBehindNATRenewsTheCheckpoint(t *testing.T) {
	c := checkpointer{isDue: true}
	for _, ports := range [][]uint16{nil, {80}, {80, 443}} {
		c.update(new(spec.Identity), platform.Origin{}, new(cluster.Output), nil, ports)
		require.Equal(t, ports, decodeCheckpoint("", c.text, slog.New(slog.DiscardHandler)).NATPorts)
	}
}
