package dpr

import (
	"time"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// note records in the journal which host a new flow has got, and why. j is the flow's first packet. host is ignored if
// why says that the flow has no host, because it waits or was refused.
func (c *callState) note(j *job, host PeerID, why control.Reason) {
	c.noteAttempt(j, j.hdr.Seq, host, why)
}

// noteAttempt records in the journal which host a flow has got, and why. j may be any packet of the flow. isn is the
// sequence number of the connection's SYN, by which the journal tells connections on the same ports apart.
func (c *callState) noteAttempt(j *job, isn uint32, host PeerID, why control.Reason) {
	if c.journal == nil {
		return
	}
	choice := c.describeChoice(j.service, j.hdr, isn, why)
	if to := c.view.peer(host); to != nil {
		choice.Host = to.name
	}
	c.journal.Note(choice)
}

// describeChoice returns a record for the journal which says that a flow has got this host now. The caller sets Host if
// it is a peer instead. The record is valid until the next call.
func (c *callState) describeChoice(s *service, h *header.Packet, isn uint32, why control.Reason) *control.Choice {
	if h.Proto != header.ProtoTCP {
		isn = 0
	}
	c.scratchChoice = control.Choice{
		FlowKey: FlowKey{Client: h.Source(), Frontend: h.Destination()},
		Service: s.Name,
		At:      c.date,
		Conn:    c.view.hashConn(h),
		ISN:     isn,
		Proto:   Proto(h.Proto),
		Reason:  why,
	}
	return &c.scratchChoice
}

// noteAssigned records in the journal that a flow has got host, after wanted was chosen for it. The two differ in two
// cases, and the record then says why. If the assignment could not be stored, the flow has stayed on this host. If the
// Offload already had a flow on these ports, the new one has gone to that flow's peer.
func (c *callState) noteAssigned(j *job, isn uint32, wanted, host PeerID) {
	why := j.reason
	switch {
	case host == wanted:
	case host == ThisHost:
		why = control.FailedOpen
	default:
		why = control.SamePorts
	}
	c.noteAttempt(j, isn, host, why)
}

// reasonToStay returns the journal's reason for a flow that only this host may serve (isDirect). Either its client is a
// direct one, or it was dialled at a frontend whose takeover has just ended, which is recorded as FailedOpen.
func (c *callState) reasonToStay(j *job) control.Reason {
	if why, isDirect := c.view.reasonOfDirectClient(c.balancer, j.key.Client); isDirect {
		return why
	}
	if c.isFromDialer(j) {
		return control.FromPeer
	}
	return control.FailedOpen
}

// CollectChoices records in the journal of [control.Config] the SYNs that the Offload has passed on without the engine,
// each with the host that has got it. [Engine.Tick] does that, too.
func (c Control) CollectChoices(now time.Time) {
	e := c.engine
	reporter, canReport := e.cfg.Control.Offload.(control.SYNReporter)
	if !canReport || e.journal == nil {
		return
	}
	state := callState{view: e.view.Load(), date: now}
	lost := reporter.TakeSYNs(func(syn *control.OffloadedSYN) {
		key, s := state.view.keyOf(TCP, syn.FlowKey)
		if s == nil {
			return
		}
		h := requestOf(TCP, syn.FlowKey)
		choice := state.describeChoice(s, &h, syn.ISN, syn.Reason)
		choice.Host = syn.Host
		choice.At = now.Add(-syn.Age)
		choice.ByOffload = true
		if why, isDirect := state.view.reasonOfDirectClient(s.activeBalancer(), key.Client); isDirect && syn.Host == "" {
			choice.Reason = why // the reason that the engine records for a direct client's SYN
		}
		e.journal.Note(choice)
	})
	if lost > 0 {
		e.journal.NoteLost(lost)
	}
}
