package reports

import (
	"encoding/binary"
	"math"
	"net/netip"
	"slices"
	"time"
)

// serviceLen is the length of one service, in bytes: ID, connections, weight and a byte of
// flags.
const serviceLen = 4 + 4 + 2 + 1

// The flags of a service.
const (
	flagHealthy   = 1 << 0
	flagFull      = 1 << 1
	flagSlow      = 1 << 2
	flagBridged   = 1 << 5
	flagUnchecked = 1 << 6
	flagDraining  = 1 << 7

	// Bits 3 and 4 hold ConnStats.Ejection.
	ejectionShift = 3
	ejectionMask  = 0b11
)

// uptimeLen is the length of a service's Uptime, in bytes. It holds the milliseconds since the host began to accept the
// service's connections, as a quantity: the floating-point number of quantity.go.
const uptimeLen = 2

// appendServices appends the services, and their Uptime if any is known.
func (r *Report) appendServices(b []byte) []byte {
	var services, uptimes []byte
	anyUptime := false
	for _, s := range r.Services {
		services = appendService(services, s)
		uptimes = binary.BigEndian.AppendUint16(uptimes, encodeTime(s.Uptime, time.Millisecond))
		anyUptime = anyUptime || s.Uptime > 0
	}
	b = appendList(b, fieldServices, services, serviceLen)
	if anyUptime {
		b = appendList(b, fieldUptime, uptimes, uptimeLen)
	}
	return b
}

func appendService(b []byte, s ServiceReport) []byte {
	b = binary.BigEndian.AppendUint32(b, uint32(s.ID))
	b = binary.BigEndian.AppendUint32(b, s.Conns)
	b = binary.BigEndian.AppendUint16(b, s.Weight)
	flags := (s.ConnStats.Ejection & ejectionMask) << ejectionShift
	if s.Healthy {
		flags |= flagHealthy
	}
	if s.Full {
		flags |= flagFull
	}
	if s.Draining {
		flags |= flagDraining
	}
	if s.Bridged {
		flags |= flagBridged
	}
	if s.Slow {
		flags |= flagSlow
	}
	if s.Unchecked {
		flags |= flagUnchecked
	}
	return append(b, flags)
}

func (r *Report) parseServices(v []byte) bool {
	for ; len(v) >= serviceLen; v = v[serviceLen:] {
		flags := v[10]
		r.Services = append(r.Services, ServiceReport{
			ID:        ServiceID(binary.BigEndian.Uint32(v)),
			Conns:     binary.BigEndian.Uint32(v[4:]),
			Weight:    binary.BigEndian.Uint16(v[8:]),
			Healthy:   flags&flagHealthy != 0,
			ConnStats: ConnStats{Ejection: (flags >> ejectionShift) & ejectionMask},
			Slow:      flags&flagSlow != 0,
			Unchecked: flags&flagUnchecked != 0,
			Full:      flags&flagFull != 0,
			Bridged:   flags&flagBridged != 0,
			Draining:  flags&flagDraining != 0,
		})
	}
	return len(v) == 0
}

// parsePerService calls parse with each service and its entry in a list, and reports whether the list is valid. A valid
// list is empty, or has one entry of size bytes for each service, in the order of the services.
func (r *Report) parsePerService(list []byte, size int, parse func(s *ServiceReport, entry []byte)) bool {
	if len(list) != size*len(r.Services) {
		return len(list) == 0
	}
	for i := range r.Services {
		parse(&r.Services[i], list[i*size:])
	}
	return true
}

func parseUptime(s *ServiceReport, entry []byte) {
	s.Uptime = decodeTime(binary.BigEndian.Uint16(entry), time.Millisecond)
}

// connStatsLen is the length of a service's ConnStats, in bytes: Duration in microseconds, and ResponseBytes. Each is a
// quantity, the floating-point number of quantity.go.
const connStatsLen = 2 + 2

// maxResponseBytes limits a decoded ConnStats.ResponseBytes, since the encoding can hold more than a uint32. The limit
// is a power of two, so that encoding it again does not round it.
const maxResponseBytes = 1 << 31

// appendConnStats appends the services' ConnStats, if any are known.
func (r *Report) appendConnStats(b []byte) []byte {
	hasStats := func(s ServiceReport) bool { return s.ConnStats.Duration > 0 || s.ConnStats.ResponseBytes > 0 }
	if !slices.ContainsFunc(r.Services, hasStats) {
		return b
	}
	var list []byte
	for _, s := range r.Services {
		list = binary.BigEndian.AppendUint16(list, encodeTime(s.ConnStats.Duration, time.Microsecond))
		list = binary.BigEndian.AppendUint16(list, encodeQuantity(uint64(s.ConnStats.ResponseBytes)))
	}
	return appendList(b, fieldConnStats, list, connStatsLen)
}

func parseConnStats(s *ServiceReport, entry []byte) {
	s.ConnStats.Duration = decodeTime(binary.BigEndian.Uint16(entry), time.Microsecond)
	s.ConnStats.ResponseBytes = uint32(min(decodeQuantity(binary.BigEndian.Uint16(entry[2:])), maxResponseBytes))
}

// waitLen is the length of a service's Rate and MeanWait, in bytes. Each is a quantity, the floating-point number of
// quantity.go. MeanWait is in microseconds.
const waitLen = 2 + 2

// A Rate is sent as the number of connections in rateSeconds, so that a low rate is not rounded to 0.
const rateSeconds = 1000

// appendWaits appends the services' Rate and MeanWait, unless all are 0, as on an idle host.
func (r *Report) appendWaits(b []byte) []byte {
	list := make([]byte, 0, MaxServices*waitLen)
	for _, s := range r.Services {
		list = binary.BigEndian.AppendUint16(list, encodeQuantity(uint64(math.Round(s.Rate*rateSeconds))))
		list = binary.BigEndian.AppendUint16(list, encodeTime(s.MeanWait, time.Microsecond))
	}
	if !slices.ContainsFunc(list, func(x byte) bool { return x != 0 }) {
		return b
	}
	return appendList(b, fieldWaits, list, waitLen)
}

func parseWait(s *ServiceReport, entry []byte) {
	s.Rate = float64(decodeQuantity(binary.BigEndian.Uint16(entry))) / rateSeconds
	s.MeanWait = decodeTime(binary.BigEndian.Uint16(entry[2:]), time.Microsecond)
}

// appendSaturated appends which services are Saturated, unless none is, or b would get longer than maxLen. Without the
// field, peers merely redirect more.
func (r *Report) appendSaturated(b []byte, maxLen int) []byte {
	const fieldLen = 2 + 4
	var bits uint32
	for i, s := range r.Services {
		if s.Saturated {
			bits |= 1 << i
		}
	}
	if bits == 0 || len(b)+fieldLen > maxLen {
		return b
	}
	return binary.BigEndian.AppendUint32(append(b, fieldSaturated, 4), bits)
}

func (r *Report) parseSaturated(v []byte) bool {
	if len(v) != 4 {
		return false
	}
	for i := range r.Services {
		r.Services[i].Saturated = binary.BigEndian.Uint32(v)>>i&1 != 0
	}
	return true
}

// In fieldServiceFrontends, one of these values replaces the index of an IPv4 or IPv6 address that is configured for
// the service, but that the host does not have at present.
const (
	absent4 = 0xfe
	absent6 = 0xff
)

// appendServiceFrontends appends the services' addresses, if any has some.
func (r *Report) appendServiceFrontends(b []byte) []byte {
	hasFrontends := func(s ServiceReport) bool { return len(s.Frontends) > 0 }
	if !slices.ContainsFunc(r.Services, hasFrontends) {
		return b
	}
	// The indexes refer to the order in which appendFrontends writes the addresses: IPv4 before IPv6.
	onWire := slices.Clone(r.Frontends)
	slices.SortStableFunc(onWire, func(a, b netip.Addr) int { return a.Unmap().BitLen() - b.Unmap().BitLen() })
	var list []byte
	for _, s := range r.Services {
		list = append(list, byte(len(s.Frontends)))
		for _, a := range s.Frontends {
			switch a {
			case netip.IPv4Unspecified():
				list = append(list, absent4)
			case netip.IPv6Unspecified():
				list = append(list, absent6)
			default:
				list = append(list, byte(slices.Index(onWire, a)))
			}
		}
	}
	return appendList(b, fieldServiceFrontends, list, 1)
}

// parseServiceFrontends reads the services' addresses. They are present for all services or for none.
func (r *Report) parseServiceFrontends(v []byte) bool {
	if len(v) == 0 {
		return true
	}
	for i := range r.Services {
		if len(v) == 0 || len(v) <= int(v[0]) {
			return false
		}
		s := &r.Services[i]
		end := 1 + int(v[0])
		for _, index := range v[1:end] {
			switch {
			case index == absent4:
				s.Frontends = append(s.Frontends, netip.IPv4Unspecified())
			case index == absent6:
				s.Frontends = append(s.Frontends, netip.IPv6Unspecified())
			case int(index) < len(r.Frontends):
				s.Frontends = append(s.Frontends, r.Frontends[index])
			default:
				return false
			}
		}
		v = v[end:]
	}
	return len(v) == 0
}
