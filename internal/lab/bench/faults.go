package main

import (
	"bytes"
	"strconv"
)

// A faultResult is the effect of an event on a cluster's connections. Times are in seconds.
//
// A connection is hung if it does not resume within the event's length plus 45 s. Most UDP sessions fall silent during the
// event, to test that carom remembers them.
type faultResult struct {
	Event      string  `json:"event"`
	Broken     int     `json:"broken"`     // connections that got an error or a wrong byte
	Hung       int     `json:"hung"`       // connections that never continued
	Reset      int     `json:"reset"`      // connections that were reset because their serving host had died, or was beyond a cut
	LastReset  float64 `json:"lastReset"`  // the longest time from that death or cut to such a reset
	Gap        float64 `json:"gap"`        // the longest time without data on a connection, except those that must be reset
	Failed     int     `json:"failed"`     // new connections that were not served in time
	LastFailed float64 `json:"lastFailed"` // when the last of them started, after the start of the event
	Slowest    float64 `json:"slowest"`    // the longest time until a response for the others

	Parked int `json:"parked"` // parked connections that were checked; Broken, Hung and Reset include them

	UDPSessions   int `json:"udpSessions"`   // long UDP sessions at the start of the event
	UDPRedirected int `json:"udpRedirected"` // those whose server was not on the host that they dialled
	UDPLost       int `json:"udpLost"`       // sessions that were refused although their host lived, or that got no more replies
	UDPLimited    int `json:"udpLimited"`    // sessions that were refused for a reason that FAULTS.md lists, and are not in UDPLost

	UDPMove float64 `json:"udpMove"` // the longest time that a client of a dead host had to send until a server replied

	Met bool `json:"met"` // whether the target was met
}

// meetsTarget reports whether the fault meets its target: no connection breaks or hangs, no UDP session is
// lost, and if a host or a path is gone for good, the recovery is quick. carom aims at resets within 30 s, and
// the check allows ten more. A temporary fault meets its target despite long pauses or failed new connections.
func (f *faultResult) meetsTarget(permanent bool) bool {
	if f.Broken+f.Hung+f.UDPLost > 0 {
		return false
	}
	if f.UDPRedirected == 0 {
		return false // the sessions would have survived without carom, and prove nothing
	}
	isQuick := f.LastReset <= 40 && f.Gap <= 5 && f.LastFailed <= 4 && f.UDPMove <= 5
	return isQuick || !permanent
}

func writeFaults(b *bytes.Buffer, faults []faultResult) {
	lines := [][]string{{
		"event", "broken", "hung", "reset, as they must be", "last reset, s", "longest gap, s",
		"new ones failed", "last failure, s", "slowest new one, s",
		"UDP sessions", "UDP redirected", "UDP lost", "UDP refused, by a limit", "slowest UDP move, s", "target",
	}}
	for _, f := range faults {
		lines = append(lines, []string{
			f.Event, strconv.Itoa(f.Broken), strconv.Itoa(f.Hung), strconv.Itoa(f.Reset), formatNumber(f.LastReset), formatNumber(f.Gap),
			strconv.Itoa(f.Failed), formatNumber(f.LastFailed), formatNumber(f.Slowest),
			strconv.Itoa(f.UDPSessions), strconv.Itoa(f.UDPRedirected), strconv.Itoa(f.UDPLost), strconv.Itoa(f.UDPLimited), formatNumber(f.UDPMove),
			formatMet(f.Met),
		})
	}
	writeTable(b, lines)
}

func formatMet(isMet bool) string {
	if isMet {
		return "met"
	}
	return "not met"
}

// countMissedTargets returns how many events missed their target.
func (r *report) countMissedTargets() (n int) {
	for _, f := range r.Faults {
		if !f.Met {
			n++
		}
	}
	return n
}
