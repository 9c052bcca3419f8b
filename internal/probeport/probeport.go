// Package probeport defines the source ports of probes, on which the node and the BPF programs
// must agree.
//
// A probe is a SYN by which a host tests whether connections that it hands to a peer are
// answered. The two lowest bits of its port are its dpr.Way, and the next is [AsClient]. Clients use these ports, too, but
// a probe's source address is its host's own.
package probeport

// First is the first of the ports, and Count is their number.
const First, Count = 4096, 4096

// AsClient is set in the port of a probe that the peer delivers on the interface of its clients. Other
// probes stay on the one by which they arrive.
const AsClient = 4

// Is reports whether probes come from the port.
func Is(port uint16) bool { return First <= port && port < First+Count }
