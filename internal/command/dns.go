package command

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"unicode"

	"github.com/prometheus/client_golang/prometheus"
	"go.yaml.in/yaml/v3"

	"github.com/carom-dpr/carom/internal/inspect/metrics"
	"github.com/carom-dpr/carom/internal/setting"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/rrdns"
)

const dnsPort = 53

// dnsSettings are the settings of the name server.
type dnsSettings struct {
	rrdns.Config
	listen netip.AddrPort // the zero AddrPort: addr, port 53
}

// readDNS reads the optional section dns.
func (s *settings) readDNS(top *section) {
	n := top.get("dns")
	if n == nil {
		return
	}
	before := len(top.doc.errs)
	f := top.doc.section("dns", n)
	d := &dnsSettings{Config: rrdns.Config{Table: new(loadinfo.Table)}}
	f.scalar("name", func(text string) (err error) { d.Name, err = parseDomain(text); return err })
	f.scalar("listen", func(text string) (err error) {
		if d.listen, err = netip.ParseAddrPort(text); err != nil || d.listen.Port() == 0 {
			return errors.New("give an address of this host and a port, such as 192.0.2.11:53")
		}
		return nil
	})
	f.duration("ttl", &d.TTL)
	f.number("max", &d.Max, 1, 1000)
	f.number("rate", &d.Rate, 1, 1<<30)
	f.boolean("weighted", &d.Weighted)
	readList(f, "name_servers", &d.NameServers, parseDomain)
	f.scalar("hostmaster", func(text string) (err error) { d.Hostmaster, err = parseDomain(text); return err })
	f.rejectUnknown()
	if f.get("name") == nil && n.Kind == yaml.MappingNode {
		f.doc.fail(n, f.pathOf("name"), "is missing: give the cluster's name, such as www.example.org")
	}
	if len(f.doc.errs) == before {
		if _, err := rrdns.New(d.Config); err != nil {
			f.doc.errs = append(f.doc.errs, f.doc.locate("dns.", err))
		}
	}
	s.dns = d
}

func parseDomain(text string) (string, error) {
	if strings.ContainsFunc(text, func(r rune) bool { return unicode.IsSpace(r) || unicode.IsControl(r) }) {
		return "", errors.New("give the name of a domain, without spaces")
	}
	if strings.ContainsAny(text, "/:@?#*,[]") {
		return "", errors.New("give one name alone, such as www.example.org, without a scheme, port, path or wildcard")
	}
	return text, nil
}

// at returns the name server's address on the host with this addr.
func (d *dnsSettings) at(addr netip.Addr) netip.AddrPort {
	if d.listen.IsValid() {
		return d.listen
	}
	return netip.AddrPortFrom(addr, dnsPort)
}

// String returns all settings, for comparison.
func (d *dnsSettings) String() string {
	if d == nil {
		return ""
	}
	plain := *d
	plain.Table = nil
	return fmt.Sprint(plain)
}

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
func (s *settings) newNameServer(table *loadinfo.Table) (*nameServer, error) {
	if s.dns == nil {
		return nil, nil
	}
	cfg := s.dns.Config
	cfg.Table = table
	server, err := rrdns.New(cfg)
	return &nameServer{server, s.listeners.dnsUDP, s.listeners.dnsTCP}, err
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
