package rrdns

import (
	"net"
	"net/netip"
	"strings"
	"time"

	"github.com/miekg/dns"
)

// ServeDNS responds to a query.
func (s *Server) ServeDNS(w dns.ResponseWriter, q *dns.Msg) {
	client, udp := clientOf(w.RemoteAddr())
	if udp && !s.limiter.allow(client, time.Now()) {
		s.stats.limited.Add(1)
		if s.limiter.shouldSendTruncated() {
			_ = w.WriteMsg(truncated(q))
		}
		return
	}
	m := s.respond(q)
	size := dns.MinMsgSize
	if opt := q.IsEdns0(); opt != nil {
		addEDNS(m, opt)
		size = min(max(int(opt.UDPSize()), dns.MinMsgSize), ednsSize)
	}
	if !udp {
		size = dns.MaxMsgSize
	}
	m.Truncate(size)
	_ = w.WriteMsg(m) // a client that does not get it retries
}

func clientOf(a net.Addr) (client netip.Addr, udp bool) {
	if a, ok := a.(*net.UDPAddr); ok {
		return a.AddrPort().Addr().Unmap(), true
	}
	return netip.Addr{}, false
}

// truncated returns a response that sends a rate-limited client to TCP, where its address cannot be spoofed.
func truncated(q *dns.Msg) *dns.Msg {
	m := new(dns.Msg)
	m.SetReply(q)
	m.Truncated = true
	return m
}

// addEDNS adds an OPT record in response to the client's.
func addEDNS(m *dns.Msg, opt *dns.OPT) {
	own := &dns.OPT{Hdr: dns.RR_Header{Name: ".", Rrtype: dns.TypeOPT}}
	own.SetUDPSize(ednsSize)
	own.SetDo(opt.Do()) // RFC 3225: copied from the query
	m.Extra = append(m.Extra, own)
}

// acceptQueries lets all queries through, so that ServeDNS refuses and counts invalid ones.
func acceptQueries(h dns.Header) dns.MsgAcceptAction {
	const response = 1 << 15 // the header's bit QR
	if h.Bits&response != 0 {
		return dns.MsgIgnore
	}
	return dns.MsgAccept
}

// respond makes the response, without EDNS.
func (s *Server) respond(q *dns.Msg) *dns.Msg {
	m := new(dns.Msg)
	m.SetReply(q)
	opt := q.IsEdns0()
	switch {
	case q.Opcode != dns.OpcodeQuery:
		m.Rcode = dns.RcodeNotImplemented
	case len(q.Question) != 1 || countOPT(q) > 1:
		m.Rcode = dns.RcodeFormatError
	case opt != nil && opt.Version() != 0:
		m.Rcode = dns.RcodeBadVers
	default:
		s.resolve(m, q.Question[0])
		return m
	}
	s.stats.invalid.Add(1)
	return m
}

// countOPT counts the OPT records. At most one is allowed (RFC 6891, section 6.1.1).
func countOPT(q *dns.Msg) (n int) {
	for _, rr := range q.Extra {
		if rr.Header().Rrtype == dns.TypeOPT {
			n++
		}
	}
	return n
}

func (s *Server) resolve(m *dns.Msg, q dns.Question) {
	name := strings.ToLower(q.Name)
	isZoneTransfer := q.Qtype == dns.TypeAXFR || q.Qtype == dns.TypeIXFR
	if q.Qclass != dns.ClassINET || !dns.IsSubDomain(s.zone, name) || isZoneTransfer {
		s.stats.refused.Add(1)
		m.Rcode = dns.RcodeRefused
		return
	}
	m.Authoritative = true
	v := s.currentView(time.Now())
	switch name {
	case s.zone:
		s.answerApex(m, q, v)
	case s.ownServer():
		m.Answer = v.localRecords(q)
	default:
		m.Rcode = dns.RcodeNameError
	}
	switch {
	case m.Rcode == dns.RcodeServerFailure:
		m.Authoritative = false
		s.stats.failed.Add(1)
	case len(m.Answer) > 0:
		s.stats.answered.Add(1)
	default:
		m.Ns = []dns.RR{s.soa} // says how long the negative answer is valid
		s.stats.empty.Add(1)
	}
}

// answerApex answers for the cluster's name itself.
func (s *Server) answerApex(m *dns.Msg, q dns.Question, v *view) {
	switch q.Qtype {
	case dns.TypeA:
		s.answerHosts(m, v, v.v4)
	case dns.TypeAAAA:
		s.answerHosts(m, v, v.v6)
	case dns.TypeSOA:
		m.Answer = []dns.RR{s.soa}
	case dns.TypeNS:
		m.Answer = s.ns
		if len(s.cfg.NameServers) == 0 {
			glue4 := v.localRecords(dns.Question{Name: s.ownServer(), Qtype: dns.TypeA})
			glue6 := v.localRecords(dns.Question{Name: s.ownServer(), Qtype: dns.TypeAAAA})
			m.Extra = append(glue4, glue6...)
		}
	case dns.TypeANY:
		// RFC 8482, section 4.2, recommends this placeholder instead of all records, which would amplify attacks.
		m.Answer = []dns.RR{&dns.HINFO{Hdr: s.header(dns.TypeHINFO), Cpu: "RFC8482"}}
	}
}

// answerHosts answers with the addresses of some hosts. If the cluster has no address of this
// family, the answer is empty; if no host is up, the query fails.
func (s *Server) answerHosts(m *dns.Msg, v *view, from []address) {
	if len(v.v4)+len(v.v6) == 0 {
		m.Rcode = dns.RcodeServerFailure
		return
	}
	m.Answer = pick(s.rand, from, s.cfg.Max, s.cfg.Weighted)
}
