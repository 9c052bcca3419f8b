// Package dnat finds out where a host's destination NAT may lead new connections. A port that is redirected has a
// server, although no socket listens on it.
//
// It reads nftables, which includes the rules of iptables-nft, but not those of iptables-legacy. It understands
// conditions on the protocol, the destination address and the destination port. It assumes that any other condition
// may match, and that no rule hides a later one. A target that it cannot decode may lead anywhere.
package dnat
