package daemon

import (
	"context"
	"net"
	"net/netip"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/carom-dpr/carom/internal/command/config"
	"github.com/carom-dpr/carom/internal/inspect/metrics"
	"github.com/carom-dpr/carom/internal/util/setting"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/rrdns"
)

// A nameServer answers for the cluster's name. A nil one does nothing.
type nameServer struct {
	*rrdns.Server
	conn net.PacketConn
	ln   net.Listener
}

func (d *listeners) openDNS(at netip.AddrPort) (err error) {
	if d.dnsUDP, d.dnsTCP, err = rrdns.Listen(at); err != nil {
		return setting.Errorf("DNS", "cannot listen: %w: choose another address or port with listen", err)
	}
	d.closers = append(d.closers, d.dnsUDP, d.dnsTCP)
	return nil
}

// newNameServer returns one that answers with the hosts of the load table, or nil if the settings have none.
func (d *listeners) newNameServer(s *config.Settings, table *loadinfo.Table) (*nameServer, error) {
	if s.DNS == nil {
		return nil, nil
	}
	cfg := s.DNS.Config
	cfg.Table = table
	server, err := rrdns.New(cfg)
	return &nameServer{server, d.dnsUDP, d.dnsTCP}, err
}

// run answers until ctx is done.
func (d *nameServer) run(ctx context.Context) error {
	if d == nil {
		return nil
	}
	return d.Run(ctx, d.conn, d.ln)
}

var descDNSQueries = metrics.NewDesc("dns_queries_total", "DNS queries, by result.", "result")

// A dnsCollector makes metrics of a name server's counts.
type dnsCollector func() rrdns.Stats

// Describe implements [prometheus.Collector].
func (dnsCollector) Describe(to chan<- *prometheus.Desc) { to <- descDNSQueries }

// Collect implements [prometheus.Collector].
func (c dnsCollector) Collect(to chan<- prometheus.Metric) {
	s := c()
	for result, n := range map[string]uint64{
		"answered": s.Answered, "empty": s.Empty, "refused": s.Refused, "invalid": s.Invalid, "failed": s.Failed, "limited": s.Limited,
	} {
		metrics.Sink(to).Count(descDNSQueries, n, result)
	}
}
