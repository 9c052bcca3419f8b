// Package chaos plays an operator's random days on whole nodes, and follows the sessions of their clients. It has only
// tests, which run in memory and on a simulated clock.
//
// The nodes are real, and run on the rules of package fakekernel. The rig has models of what else lies around them: the
// LAN, the guard of a boot, the servers and the clients. It lacks BPF, IPv6, QUIC, reloads and splits of the network.
// Package endtoend plays those on real kernels.
package chaos
