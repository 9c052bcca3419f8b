package flowsync

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/rpc"
)

// A UDPQuery names the UDP flows that an entry host is about to forget.
type UDPQuery struct {
	Flows Keys `json:"flows"`
	// IdleMillis has, for each flow, the time since the entry host saw its last datagram.
	IdleMillis []int64 `json:"idle_ms"`
}

// askAboutUDP returns a peer's responses to queries about UDP flows. If the peer's release lacks the call, all are gone.
func (s *Syncer) askAboutUDP(ctx context.Context, peer rpc.Target, flows []control.FlowQuery) (states []control.SocketState, err error) {
	var q UDPQuery
	for _, f := range flows {
		q.Flows = append(q.Flows, f.FlowKey)
		q.IdleMillis = append(q.IdleMillis, f.Idle.Milliseconds())
	}
	err = s.call(ctx, peer, PathUDPStates, q, &states)
	if errors.Is(err, errors.ErrUnsupported) {
		return slices.Repeat([]control.SocketState{control.SocketGone}, len(flows)), nil
	}
	return states, err
}

// LookUpUDPStates is like LookUpStates for UDP. A flow is open if this host's server has sent since its client fell silent.
func (s *Syncer) LookUpUDPStates(_ context.Context, _ string, q UDPQuery) ([]control.SocketState, error) {
	if len(q.Flows) > maxQueryFlows || len(q.IdleMillis) != len(q.Flows) {
		return nil, fmt.Errorf("%d flows with %d idle times: query %d at most, each with its time", len(q.Flows), len(q.IdleMillis), maxQueryFlows)
	}
	states := make([]control.SocketState, len(q.Flows))
	for i, flow := range q.Flows {
		states[i] = s.engine.Control().RespondUDP(flow, time.Duration(q.IdleMillis[i])*time.Millisecond)
	}
	s.received.Add(uint64(len(states)))
	return states, nil
}
