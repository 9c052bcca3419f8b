package rrdns

import (
	"net/netip"
	"strings"

	"github.com/miekg/dns"
)

// maxDomain is the length of the longest domain name in text form, in bytes, including the
// final dot.
const maxDomain = 254

// validateNames returns an error for names that cannot be queried, or cannot be put into an
// answer.
func (c *Config) validateNames() error {
	if err := validateHostName("Name", c.Name); err != nil {
		return err
	}
	if longest := len(hostmasterPrefix + dns.Fqdn(c.Name)); longest > maxDomain {
		return invalid("Name", "%.20q... is %d bytes too long: it must leave room for names under it", c.Name, longest-maxDomain)
	}
	zone := dns.CanonicalName(c.Name)
	seen := map[string]bool{}
	for _, name := range c.NameServers {
		if err := validateHostName("NameServers", name); err != nil {
			return err
		}
		name = dns.CanonicalName(name)
		switch {
		case seen[name]:
			return invalid("NameServers", "%q appears twice", name)
		case dns.IsSubDomain(zone, name) && name != zone && name != serverPrefix+zone:
			return invalid("NameServers", "%q is under the name itself, where only %q has an address", name, serverPrefix+zone)
		}
		seen[name] = true
	}
	if c.Hostmaster == "" {
		return nil
	}
	_, isDomain := dns.IsDomainName(c.Hostmaster)
	switch {
	case !isDomain:
		return invalid("Hostmaster", "%q is not the name of a domain", c.Hostmaster)
	case strings.Contains(c.Hostmaster, "@"):
		return invalid("Hostmaster", "%q: write a dot instead of the @", c.Hostmaster)
	}
	return nil
}

// validateHostName returns what is wrong with a host name. It allows what RFC 1123, section 2.1, does, and also
// underscores, which some people use.
func validateHostName(field, name string) error {
	if _, err := netip.ParseAddr(name); err == nil {
		return invalid(field, "%q is an address: give a name", name)
	}
	_, isDomain := dns.IsDomainName(name)
	isRoot := strings.Trim(name, ".") == ""
	if !isDomain || isRoot || strings.ContainsFunc(name, isInvalidInHostName) {
		return invalid(field, "%q is not the name of a domain: letters, digits and hyphens between dots", name)
	}
	return nil
}

func isInvalidInHostName(r rune) bool {
	switch {
	case 'a' <= r && r <= 'z', 'A' <= r && r <= 'Z', '0' <= r && r <= '9':
		return false
	}
	return !strings.ContainsRune(".-_", r)
}
