package inspect

import (
	"context"
	"time"

	"github.com/carom-dpr/carom/internal/inspect/status"
)

// The survivor of two hosts has no majority, so it takes over only if its default gateway answers. A router asks its
// gateway only after it has lost its peer. So whoever promises a takeover must have the survivor ask beforehand.

// gatewayRPC reports whether a host's default gateway answers. That takes 300 ms if it does not.
var gatewayRPC = procedure[struct{}, bool]{path: "/gateway", respond: (*run).pingGateway}

func (r *run) pingGateway(ctx context.Context, _ struct{}) (answers bool, _ error) {
	return !r.source.IsIsolated(ctx), nil
}

// statusWithGateway returns this host's status, whose NoStandby also covers the survivor's gateway.
func (r *run) statusWithGateway(ctx context.Context) status.Status {
	s := r.source.Status()
	if s.Survivor == "" {
		return s
	}
	// This host may be answering a peer, which waits for rpcTimeout.
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout-time.Second)
	defer cancel()
	if answers, err := gatewayRPC.call(ctx, r, s.Survivor, struct{}{}); !answers {
		s.NoStandby = status.GatewayObstacle(s.Survivor, err)
	}
	return s
}
