package doctor

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/carom-dpr/carom/internal/flow/handshake"
	"github.com/carom-dpr/carom/internal/inspect/status"
)

// An entry host refuses the clients of max_connections, but the serving hosts know what holds the connection slots. So the
// finding needs the descriptions of all hosts. Of the entry hosts that have refused clients, the one with the lowest ID
// makes it. Thus it appears once, and also if the doctor runs on a host of an older release.
//
// Limit: an entry host of v0.2.0 does not describe its refusals. Only its status and its metrics show them.

const (
	limitCheck = "max_connections"
	// refusalPause is the time without a refusal after which the fault is over, and only a note remains.
	refusalPause = time.Minute
)

// examineLimits adds a finding for each service whose clients the queues have refused lately. described has the
// descriptions of this host and its peers, by ID.
func examineLimits(f *findings, s *status.Status, described map[string]Description) {
	for _, service := range slices.Sorted(maps.Keys(s.Limits)) {
		refused := sumRefusals(service, described)
		switch {
		case len(refused.hosts) == 0 && s.Services[service].MaxConnections > 0:
			f.add(limitCheck, "", "ok", "")
		case len(refused.hosts) > 0 && refused.hosts[0] == s.ID:
			f.list = append(f.list, judgeRefusals(service, refused, described))
		}
	}
}

// A refusalSum adds up the refusals of one service at all hosts. It has ages, since the hosts' clocks may differ.
type refusalSum struct {
	hosts             []string // sorted
	clients           uint64
	firstAge, lastAge time.Duration
}

func sumRefusals(service string, described map[string]Description) refusalSum {
	sum := refusalSum{lastAge: status.RefusalMemory}
	for _, id := range slices.Sorted(maps.Keys(described)) {
		d := described[id]
		if r := d.Limits[service].Refusals; r.Clients > 0 {
			sum.hosts = append(sum.hosts, id)
			sum.clients += r.Clients
			sum.firstAge = max(sum.firstAge, d.Time.Sub(r.First))
			sum.lastAge = min(sum.lastAge, d.Time.Sub(r.Last))
		}
	}
	return sum
}

func (r refusalSum) String() string {
	who := fmt.Sprintf("%d clients were", r.clients)
	if r.clients == 1 {
		who = "1 client was"
	}
	when := formatAge(r.lastAge)
	if first := formatAge(r.firstAge); first != when {
		when = first + " to " + when
	}
	return fmt.Sprintf("%s refused at %s, %s ago, for want of a free slot", who, joinSome(r.hosts), when)
}

func formatAge(age time.Duration) string { return max(age, time.Second).Round(time.Second).String() }

// judgeRefusals returns the finding about a service whose clients were refused.
func judgeRefusals(service string, refused refusalSum, described map[string]Description) Finding {
	level := "bad"
	if refused.lastAge > refusalPause {
		level = "note"
	}
	full, held := describeFullHosts(service, refused.firstAge+handshake.MaxWait, described)
	facts := append([]string{refused.String()}, full...)
	if older := listOlderHosts(service, described); len(older) > 0 {
		facts = append(facts, fmt.Sprintf(`the older release on %s does not say what holds its slots (see "carom status")`, joinSome(older)))
	}
	text := fmt.Sprintf("service %s: %s: %s", service, strings.Join(facts, "; "), adviseOnSlots(held))
	return Finding{What: limitCheck, Level: level, Text: text}
}

// describeFullHosts names the hosts that were full within a period before now, with what held their slots. held is the sum.
func describeFullHosts(service string, period time.Duration, described map[string]Description) (phrases []string, held status.Slots) {
	for _, id := range slices.Sorted(maps.Keys(described)) {
		d := described[id]
		limit := d.Limits[service]
		switch age := d.Time.Sub(limit.LastFull); {
		case limit.LastFull.IsZero():
			continue
		case limit.IsFull:
			phrases = append(phrases, fmt.Sprintf("%s is full (%v)", id, limit.Slots))
		case age <= period:
			phrases = append(phrases, fmt.Sprintf("%s was full %s ago (%v)", id, formatAge(age), limit.Slots))
		default:
			continue
		}
		held.Active += limit.Slots.Active
		held.Idle += limit.Slots.Idle
		held.HalfOpen += limit.Slots.HalfOpen
	}
	if more := len(phrases) - maxNamed; more > 0 {
		phrases = append(phrases[:maxNamed], fmt.Sprintf("likewise %d more", more))
	}
	return phrases, held
}

// listOlderHosts returns the hosts that have a service, and whose release does not describe limits.
func listOlderHosts(service string, described map[string]Description) (hosts []string) {
	for id, d := range described {
		hasService := slices.ContainsFunc(d.Settings, func(s status.CommonSetting) bool { return s.Service == service })
		if hasService && d.Limits == nil {
			hosts = append(hosts, id)
		}
	}
	return hosts
}

// adviseOnSlots says what to do about whatever holds most of the slots.
func adviseOnSlots(held status.Slots) string {
	const addRoom = "raise max_connections if the servers can take more, or add hosts"
	switch max(held.Active, held.Idle, held.HalfOpen) {
	case held.Active:
		return addRoom
	case held.Idle:
		return `let the servers close idle connections sooner, and see that no requests hang ("carom flows" lists the clients); or ` + addRoom
	}
	return "handshakes stay half open, so filter a SYN flood upstream, or find out why the servers' replies do not reach the clients"
}
