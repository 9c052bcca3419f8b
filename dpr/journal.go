package dpr

import (
	"time"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// note tells the journal what has become of the flow of a client's first packet. host counts only if the reason has one.
func (c *callState) note(j *job, host PeerID, why control.Reason) {
	c.noteAttempt(j, j.hdr.Seq, host, why)
}

// noteAttempt is note for any packet of the connection whose SYN had the sequence number isn.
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

// describeChoice returns a choice of this host, made now. It is valid until the next call.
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

// noteAssigned notes the host that a flow has got. That may be another than the wanted one, if the flow could not be stored.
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

// reasonToStay returns why a flow for which isDirect holds is served here.
func (c *callState) reasonToStay(j *job) control.Reason {
	if why, isDirect := c.view.reasonOfDirectClient(c.balancer, j.key.Client); isDirect {
		return why
	}
	return control.FailedOpen
}

// CollectChoices gives the journal of [control.Config] the choices that the Offload has made without the engine.
// [Engine.Tick] does that, too.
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
			choice.Reason = why // as if the engine had seen it
		}
		e.journal.Note(choice)
	})
	if lost > 0 {
		e.journal.NoteLost(lost)
	}
}
