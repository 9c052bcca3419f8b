// Package policies contains the ways to choose the host that serves a new connection.
//
// [LeastConnections] is the default, and suits nearly everybody. [Parse] makes a policy from its
// name and parameters, as in a configuration file. docs/POLICIES.md says when to use another.
//
// All policies have this in common. Only eligible hosts get connections (see
// [lb.Host.Eligible]), and if there is none, this host serves. Loads are compared relative
// to weight. The flow's hash decides between equal hosts, never their position. A field of
// 0 means the stated default.
//
// There are four kinds:
//
//   - [LeastConnections], [PowerOfD] and [ResourceLoad] compare hosts. They keep a connection
//     unless another host is better, since serving it here costs nothing and a redirect costs a hop.
//   - [Rendezvous] and [Maglev] hash: they send the same key to the same host, wherever it came in.
//   - [Geometric] gives a key a few hosts, and chooses among them by load.
//   - [Random] and [RoundRobin] spread connections over all hosts; [Stay] redirects none.
//
// [SlowStart] wraps any of them. [Holders] is for clusters in which each host holds only a
// part of the content.
package policies
