// Package probeport defines how probes are told from other packets, on which the node and the datapaths must agree.
//
// A probe is a SYN by which a host tests a path to a peer. The peer's router replies to it with a reset, so its
// firewall and its servers never see it. The two lowest bits of its source port are its dpr.ForwardingMode. Clients use
// these ports, too, but a probe comes from an address of its host, and has a window of its own.
package probeport

// First is the first of the ports, and Count is their number.
const First, Count = 4096, 4096

// Window is the TCP window of probes and of their replies.
const Window = 0xca81

// Is reports whether probes come from the port.
func Is(port uint16) bool { return First <= port && port < First+Count }
