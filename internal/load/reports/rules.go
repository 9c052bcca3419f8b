package reports

import "slices"

// Rules tell the peers' dialers how to treat a service at the sender. They repeat some settings, since a dialer's host
// may lack the service. They fit into a byte: the flags, and under them the sender's rank among the backups.
type Rules uint8

// The parts of Rules.
const (
	RefusesIfNoneHealthy Rules = 1 << 7
	ClosesIfUnhealthy    Rules = 1 << 6
	HasClosed            Rules = 1 << 5   // the sender has reset its clients, since its server has failed
	BackupRank           Rules = 1<<5 - 1 // counts from 1, and is 0 for an ordinary host
)

// MarkClosed reports that this host has reset a service's clients, since its server has failed. The mark lasts until the
// server is healthy again.
func (t *Table) MarkClosed(service string) {
	t.updateSelf(true, func(l *localHost) {
		if s := l.service(HashService(service)); s != nil && !s.healthy {
			s.rules |= HasClosed
			t.wakeAnnouncer()
		}
	})
}

// appendRules appends the services' Rules, unless all are zero, or b would get longer than maxLen.
func (r *Report) appendRules(b []byte, maxLen int) []byte {
	if !slices.ContainsFunc(r.Services, func(s ServiceReport) bool { return s.Rules != 0 }) {
		return b
	}
	var list []byte
	for _, s := range r.Services {
		list = append(list, byte(s.Rules))
	}
	if longer := appendList(b, fieldRules, list, 1); len(longer) <= maxLen {
		return longer
	}
	return b
}

func parseRules(s *ServiceReport, entry []byte) { s.Rules = Rules(entry[0]) }
