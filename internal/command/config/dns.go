package config

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"unicode"

	"go.yaml.in/yaml/v3"

	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/rrdns"
)

const dnsPort = 53

// DNS has the settings of the name server.
type DNS struct {
	rrdns.Config
	listen netip.AddrPort // the zero AddrPort: addr, port 53
}

// readDNS reads the optional section dns.
func (s *Settings) readDNS(top *section) {
	n := top.get("dns")
	if n == nil {
		return
	}
	before := len(top.doc.errs)
	f := top.doc.section("dns", n)
	d := &DNS{Config: rrdns.Config{Table: new(loadinfo.Table)}}
	f.scalar("name", func(text string) (err error) {
		d.Name, err = parseDomain(text)
		return err
	})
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
	f.scalar("hostmaster", func(text string) (err error) {
		d.Hostmaster, err = parseDomain(text)
		return err
	})
	f.rejectUnknown()
	if f.get("name") == nil && n.Kind == yaml.MappingNode {
		f.doc.fail(n, f.pathOf("name"), "is missing: give the cluster's name, such as www.example.org")
	}
	if len(f.doc.errs) == before {
		if _, err := rrdns.New(d.Config); err != nil {
			f.doc.errs = append(f.doc.errs, f.doc.locate("dns.", err))
		}
	}
	s.DNS = d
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

// At returns the name server's address on the host with this addr.
func (d *DNS) At(addr netip.Addr) netip.AddrPort {
	if d.listen.IsValid() {
		return d.listen
	}
	return netip.AddrPortFrom(addr, dnsPort)
}

// String returns all settings, for comparison.
func (d *DNS) String() string {
	if d == nil {
		return ""
	}
	plain := *d
	plain.Table = nil
	return fmt.Sprint(plain)
}
