package bpf

import (
	"encoding/binary"
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// This file converts addresses, numbers and keys to the form that they have in the maps, and back.

// encodeAddr converts an address for the datapath: in network byte order, with IPv4 mapped
// into IPv6.
func encodeAddr(addr netip.Addr) (w datapathAddr) {
	b := addr.As16()
	for i := range w.Word {
		w.Word[i] = binary.NativeEndian.Uint32(b[i*4:])
	}
	return w
}

func (w *datapathAddr) addr() netip.Addr {
	var b [16]byte
	for i, word := range w.Word {
		binary.NativeEndian.PutUint32(b[i*4:], word)
	}
	return netip.AddrFrom16(b).Unmap()
}

func (w *datapathAddr) withPort(port uint16) netip.AddrPort {
	return netip.AddrPortFrom(w.addr(), htons(port))
}

// findByAddr returns the value for an address, or else for its /64, like lookup_addr_or_prefix in maps.h.
func findByAddr[V any](known map[datapathAddr]V, a netip.Addr) (v V, ok bool) {
	v, ok = known[encodeAddr(a)]
	if !ok {
		v, ok = known[encodeAddr(subnet.Of(a))]
	}
	return v, ok
}

// htons converts a port to network byte order, or back.
func htons(port uint16) uint16 {
	return binary.NativeEndian.Uint16([]byte{byte(port >> 8), byte(port)})
}

// htonl converts a number to network byte order.
func htonl(n uint32) uint32 {
	return binary.NativeEndian.Uint32(binary.BigEndian.AppendUint32(nil, n))
}

// encodeCookie converts a cookie to network byte order.
func encodeCookie(cookie uint64) uint64 {
	return binary.NativeEndian.Uint64(binary.BigEndian.AppendUint64(nil, cookie))
}

func encodeKey(proto dpr.Proto, k dpr.FlowKey) datapathFlowKey {
	return datapathFlowKey{
		Client:       encodeAddr(k.Client.Addr()),
		Frontend:     encodeAddr(k.Frontend.Addr()),
		ClientPort:   htons(k.Client.Port()),
		FrontendPort: htons(k.Frontend.Port()),
		Protocol:     uint8(proto),
	}
}

func keyOf(f *control.OffloadedFlow) datapathFlowKey { return encodeKey(f.Proto, f.FlowKey) }

func tcpKey(k dpr.FlowKey) datapathFlowKey { return encodeKey(dpr.TCP, k) }

func (k *datapathFlowKey) decode() dpr.FlowKey {
	return dpr.FlowKey{Client: k.Client.withPort(k.ClientPort), Frontend: k.Frontend.withPort(k.FrontendPort)}
}

func decodeKeys(keys []datapathFlowKey) []dpr.FlowKey {
	flows := make([]dpr.FlowKey, len(keys))
	for i := range keys {
		flows[i] = keys[i].decode()
	}
	return flows
}
