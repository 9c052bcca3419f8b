package choices

import (
	"fmt"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/balance/loadrule"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// heedsPrices reports whether a policy is known to give peers with a price only the spillover.
func heedsPrices(p lb.Policy) bool {
	switch p := ByValue(p).(type) {
	case policies.LeastConnections, policies.PowerOfD, policies.ResourceLoad, policies.Holders, policies.Spillover:
		return true
	case *policies.SlowStart:
		return heedsPrices(p.Policy)
	}
	return false
}

// describePrice returns the reason for a choice if a price has had a part in it, and otherwise "". own and chosen
// are indexes of the candidates, or -1.
func (c *Record) describePrice(seen []Candidate, own, chosen int) string {
	if own < 0 || !seen[own].Eligible || !heedsPrices(c.summary.policy) {
		return ""
	}
	here := &seen[own]
	switch c.choice.Action {
	case lb.Redirect:
		if loadrule.IsLANPrice(c.chosenPrice) && lacksRoomForBrief(here, seen) {
			return here.ID + " had more connections than brief ones explain, so the price of near peers did not count"
		}
		var waitThere time.Duration
		if chosen >= 0 {
			waitThere = seen[chosen].meanWait()
		}
		couldSpillOver := loadrule.IsSlower(here.meanWait(), waitThere, c.chosenPrice) ||
			loadrule.IsNegligible(c.chosenPrice, waitThere) ||
			loadrule.IsLANPrice(c.chosenPrice)
		if c.chosenPrice == 0 || !couldSpillOver {
			return "" // The client has left for another reason, such as that this host was full.
		}
		if chosen < 0 {
			return fmt.Sprintf("the detour was worth its price of %s: clients waited %s at %s",
				milliseconds(c.chosenPrice.Seconds()), milliseconds(here.MeanWait), here.ID)
		}
		return "the detour was worth " + comparePrice(here, &seen[chosen])
	case lb.Serve:
		for i := range seen {
			peer := &seen[i]
			var advantage string
			switch {
			case !peer.Eligible:
				continue
			case peer.Connections*here.Weight < here.Connections*peer.Weight:
				advantage = peer.ID + " had fewer connections"
			case peer.Fresh && peer.work() < here.work():
				advantage = peer.ID + " was less busy"
			default:
				continue
			}
			if peer.Price > 0 {
				return advantage + ", but the detour was not worth " + comparePrice(here, peer)
			}
			if peer.relayed && !c.ByOffload && comparesWork(c.summary.policy) {
				return advantage + ", but its replies would be relayed, so it needed a clear lead"
			}
		}
	}
	return ""
}

// lacksRoomForBrief reports whether a host had too many connections for the price of near peers to count.
func lacksRoomForBrief(here *Candidate, seen []Candidate) bool {
	return slices.ContainsFunc(seen, func(peer Candidate) bool {
		return peer.Eligible && peer.hasLANPrice() && loadrule.RoomForBrief(here.load(), peer.load(), here.rate) <= 0
	})
}

func (c *Candidate) load() loadrule.Load {
	return loadrule.Load{Conns: int64(c.Connections), Weight: int64(c.Weight)}
}

func (c *Candidate) hasLANPrice() bool {
	return loadrule.IsLANPrice(time.Duration(c.Price * float64(time.Second)))
}

func (c *Candidate) meanWait() time.Duration { return time.Duration(c.MeanWait * float64(time.Second)) }

// comparePrice gives the figures that decide whether a client spills over to a peer.
func comparePrice(here, peer *Candidate) string {
	text := fmt.Sprintf("its price of %s: clients waited %s at %s, which had a queue of %d, and %s at %s",
		milliseconds(peer.Price), milliseconds(here.MeanWait), here.ID, *here.Waiting, milliseconds(peer.MeanWait), peer.ID)
	if !peer.hasLANPrice() {
		return text
	}
	return text + "; a near peer has a price while very many clients saturate the processors of both hosts"
}

func milliseconds(seconds float64) string { return fmt.Sprintf("%.0f ms", 1000*seconds) }
