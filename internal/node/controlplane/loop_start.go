package controlplane

import (
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/datapath"
)

// prepare sets up the parts before the first round. It takes over from the last router, and then applies the first specification
// as a reload would.
func (l *loop) prepare() error {
	first := l.state.Load().spec
	own := new(frontends.Own).Next(first.Addresses(nil), l.parts.Network, l.firstSpec.Logger)
	l.publish(func(st *loopState) {
		st.applied = l.wiring.Applied()
		st.own = own
		st.noTakeover = l.reporter.whyNoTakeover(st)
	})

	// The datapath removes the inherited state that its first Apply leaves out. So the cluster.StateMachine must first learn
	// of the peers and the takeovers that the previous router has left.
	inherited := decodeCheckpoint(l.firstSpec.Cluster, l.parts.Datapath.InheritedCheckpoint(), l.firstSpec.Logger)
	isRestart := !inherited.Written.IsZero()
	wasUnguardedProgram := inherited.IsUnguarded && !inherited.IsCommand
	if isRestart && !wasUnguardedProgram {
		l.parts.Origin.IsUnguarded = false // See hasBootedUnguarded.
	}
	l.step([]cluster.Event{{Request: cluster.Request{Kind: cluster.Inherit}, Records: inherited.Records}})
	if observer, ok := l.parts.Datapath.(datapath.NATObserver); ok {
		observer.AddNATPorts(inherited.NATPorts)
	}
	l.knowsPeers = len(inherited.Records) > 0 && !inherited.mayLackUDPFlows(first, l.parts.DatapathKind)
	summary := l.pickers.Inherit(first, inherited.Services(), l.parts.Datapath.InheritedWait)
	l.publish(func(st *loopState) { st.Summary = summary })

	if err := l.applyFirstSpec(first, first.FormerServices(l.parts.Datapath.InheritedCheckpoint())); err != nil {
		return err
	}
	// The engine gets its constraints before the first packet. Without them it would serve the clients that should wait,
	// and would mark new outgoing UDP flows as doubtful.
	needsConstraints := !l.parts.GuardedUntil.IsZero()
	for _, treatment := range summary.Treatments {
		needsConstraints = needsConstraints || treatment.NeedsRouter || treatment.KnowsSessions
	}
	if needsConstraints {
		l.updatePickers()
	}
	return nil
}
