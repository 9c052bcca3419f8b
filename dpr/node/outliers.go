package node

import (
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/loadinfo"
)

// A serverKey names a server of a service: this host's own, or that of a NAT backend.
type serverKey struct{ host, service string }

// collectSamples gives the datapath's samples to the outlier detectors. Each of this host's servers has one,
// and so has each TCP service of a NAT backend. The caller holds mu.
func (n *Node) collectSamples(now time.Time) {
	samples := make(map[serverKey][]tracking.Sample)
	for _, s := range n.host.Datapath.Samples() {
		key := serverKey{s.Host, s.Service}
		if s.Host == "" {
			key.host = n.cfg.ID
		}
		samples[key] = append(samples[key], s)
	}
	detectors := make(map[serverKey]*eligibility.OutlierDetector, len(n.outliers))
	feed := func(key serverKey, add func(*eligibility.OutlierDetector, []tracking.Sample, time.Time)) {
		w := n.outliers[key]
		if w == nil {
			w = new(eligibility.OutlierDetector)
		}
		add(w, samples[key], now)
		detectors[key] = w
	}
	current := n.current.Load()
	for i := range current.Services {
		s := &current.Services[i]
		if s.Proto == dpr.UDP {
			feed(serverKey{n.cfg.ID, s.Name}, (*eligibility.OutlierDetector).AddDatagrams)
			continue
		}
		feed(serverKey{n.cfg.ID, s.Name}, (*eligibility.OutlierDetector).Add)
		for _, backend := range current.NATBackends {
			if len(backend.Services[s.Name]) > 0 {
				feed(serverKey{backend.ID, s.Name}, (*eligibility.OutlierDetector).Add)
			}
		}
	}
	n.outliers, n.hasNewSamples = detectors, true
}

// detectOutliers adds the detectors' results to a service's evidence, and puts those about this host's own
// server into its report. If there are new samples, the detectors evaluate them first. The caller holds mu.
func (n *Node) detectOutliers(service string, hosts []eligibility.Host, now time.Time) {
	for i := range hosts {
		if w := n.outliers[serverKey{hosts[i].ID, service}]; w != nil {
			hosts[i].Stats, hosts[i].Ejection = w.Stats(), w.Ejection()
		}
	}
	for i := range hosts {
		h := &hosts[i]
		w := n.outliers[serverKey{h.ID, service}]
		if w == nil || !n.hasNewSamples {
			continue
		}
		was := h.Ejection
		w.Update(h.ID, hosts, now)
		h.Ejection = w.Ejection()
		if reason := h.Ejection.Reason(); h.Ejection != was && reason.IsFault() {
			n.cfg.Logger.Warn("a server gets no connections for a while: "+reason.Description(), "host", h.ID, "service", service, "event", "server-ejected")
		}
		if h.Local {
			n.table.SetConnStats(service, loadinfo.ConnStats{Duration: h.Stats.Duration, ResponseBytes: h.Stats.Bytes, Ejection: uint8(h.Ejection)})
		}
	}
}
