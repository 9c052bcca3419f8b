package sim

import (
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb"
)

// headers is the length of an IPv4 and a UDP header and of a report's tag, in bytes.
const headers = 20 + 8 + 16

// A slab holds connections or messages, so that events can refer to them by index, and a run with millions makes
// no garbage.
type slab[T any] struct {
	items []T
	free  []int32
}

func (s *slab[T]) add(x T) int32 {
	if n := len(s.free); n > 0 {
		i := s.free[n-1]
		s.free, s.items[i] = s.free[:n-1], x
		return i
	}
	s.items = append(s.items, x)
	return int32(len(s.items) - 1)
}

func (s *slab[T]) take(i int32) (x T) {
	x, s.items[i] = s.items[i], x
	s.free = append(s.free, i)
	return x
}

// A message is a report on its way.
type message struct {
	report   *reports.Report
	receiver int32
}

// report makes a host, or all hosts, report, and schedules the next time.
func (s *simulation) report(n int32) {
	if s.sc.Least > 0 && n != allHosts {
		if due := s.hosts[n].lastReport + s.period(); s.hosts[n].lastReport > 0 && s.now < due {
			s.events.push(event{due, report, n}) // it has reported early, so this is no longer due
			return
		}
	}
	s.events.push(event{s.now + s.period(), report, n})
	if n != allHosts {
		s.sendReport(n)
		return
	}
	for i := range s.hosts {
		s.sendReport(int32(i))
	}
}

// sendReport sends a host's report to all who hear the host. It encodes the report only to get
// its length; loadinfo's own tests check that decoding returns the same report.
func (s *simulation) sendReport(n int32) {
	h := &s.hosts[n]
	if h.state == gone {
		return
	}
	h.lastCount, h.lastReport = uint32(h.conns.Load()), s.now
	h.table.SetResources(s.resources(h))
	r, _ := h.table.Report(clock(s.now))
	var err error
	if s.wire, err = r.AppendUntagged(s.wire[:0]); err != nil {
		panic(err) // cannot happen, since we made it
	}
	receivers, broadcast := s.view.receivers(n)
	copies := uint64(len(receivers))
	if broadcast {
		copies = 1
	}
	s.tally.reports += copies
	s.tally.bytes += copies * uint64(len(s.wire)+headers)
	for _, to := range receivers {
		s.transmit(&r, n, to)
	}
}

// onCountChange lets a host report early if its count has changed a lot, and tell its subscribers.
func (s *simulation) onCountChange(n int32) {
	h := &s.hosts[n]
	if h.hasSubscribers {
		s.notify(n)
	}
	if s.sc.Least > 0 && s.now-h.lastReport >= lifetimes(s.sc.Least) && reports.IsLargeCountChange(uint32(h.conns.Load()), h.lastCount) {
		s.sendReport(n)
	}
}

// resources returns a host's load. Its processor's is the share of busy slots, its memory's
// the share of its connection limit in use.
func (s *simulation) resources(h *host) lb.Resources {
	r := reports.UnknownResources
	h.utilization = min(h.takeUtilization(s.slots, s.now), 1)
	r.CPU = float32(h.utilization)
	if s.sc.Limit > 0 {
		r.Memory = float32(h.conns.Load()) / float32(s.sc.Limit)
	}
	return r
}

// transmit delivers a report to one receiver, unless it is lost.
func (s *simulation) transmit(r *reports.Report, from, to int32) {
	if s.sc.Loss > 0 && s.random.network.Float64() < s.sc.Loss {
		return
	}
	delay := lifetimes(s.sc.Delay) + s.oneWay(from, to)
	if delay == 0 {
		s.view.receive(to, r)
		return
	}
	s.events.push(event{s.now + delay, deliver, s.messages.add(message{r, to})})
}

func (s *simulation) deliver(i int32) {
	m := s.messages.take(i)
	s.view.receive(m.receiver, m.report)
}

// newTable makes a table for one incarnation of a host. It knows no other hosts.
func (s *simulation) newTable(n int32, cfg reports.TableConfig) *reports.Table {
	h := &s.hosts[n]
	cfg.Period = s.period()
	b := reports.NewTable(cfg)
	err := b.SetSelf(reports.Self{
		ID: h.id, Incarnation: uint64(h.incarnation) + 1, Weight: new(s.sc.WeightOf(int(n))),
		Services: []reports.LocalService{{Name: serviceName, Conns: lb.GaugeOf(&h.conns)}},
	})
	if err != nil {
		panic(err) // cannot happen, since we made it
	}
	return b
}
