package dpr

import (
	"iter"
	"time"

	"github.com/carom-dpr/carom/internal/tracking"
)

// A control is an engine with the methods that only the node and the datapaths need. They reach it through
// internal/enginectl.
type control struct{ *Engine }

func init() {
	tracking.Hooks.NewEngine = func(cfg Config, opts options) (*Engine, error) { return newEngine(settings{cfg, opts}) }
	tracking.Hooks.ControlOf = func(e *Engine) any { return control{e} }
}

// settings are all that an engine was made with.
type settings struct {
	Config
	options
}

// These are identical to Options, Query, Flow, Offload and Steering of internal/enginectl, which documents them. That
// package imports this one.
type (
	options = struct {
		QueryPeers bool
		Offload    offload
		Steering   steering
	}
	flowQuery = struct {
		FlowKey
		Peer       PeerID
		Generation uint32
	}
	flowRecord = struct {
		FlowKey
		Inner              FlowKey
		Service            string
		Proto              Proto
		Peer               PeerID
		ISN                uint32
		State              FlowState
		Age, Idle          time.Duration
		Generation         uint32
		Relayed, SeenReply bool
		Path               uint8
	}
	offload = interface {
		Install(f *flowRecord) (known, ok bool)
		Find(f *flowRecord) bool
		SetRelayed(f *flowRecord)
		ServerISN(f *flowRecord) (isn uint32, hasReplied bool)
		Flows() iter.Seq[flowRecord]
		Delete(f *flowRecord)
		Counters(host, service string) *tracking.Counters
	}
	steering = interface {
		Claim(f flowRecord) bool
		Update(f flowRecord)
		Release(f flowRecord)
		HasConnection(inner FlowKey, timeWait bool) bool
		HasListener(inner FlowKey) bool
		SocketStates(inner []FlowKey) ([]tracking.SocketState, error)
		ShouldHold(outer FlowKey, redirected bool) bool
	}
)
