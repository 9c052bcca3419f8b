// Package policies contains the ways to choose the host that serves a new connection.
//
// [PowerOfD] is the default. [Parse] makes a policy from its name and parameters, as in
// a configuration file. docs/POLICIES.md says which one to use when.
//
// All policies have this in common. Only eligible hosts get connections (see
// [lb.Host.Eligible]), and if there is none, this host serves. Loads are compared relative
// to weight. The flow's hash decides between equal hosts, never their position. A field of
// 0 means the stated default.
//
// There are four kinds:
//
//   - [PowerOfD], [LeastConnections], and by other measures [ResourceLoad], [Prequal]
//     and [PeakEWMA] compare hosts. They keep a connection unless another host is better,
//     since serving it here costs nothing and a redirect costs a hop.
//   - [Rendezvous], [Maglev], [Ring] and [Jump] hash: they send the same key to the same
//     host, wherever it came in.
//   - [BoundedLoad], [Geometric] and [Affinity] give a key a few hosts, and choose among
//     them by load.
//   - [Random], [RoundRobin], [SmoothRoundRobin] and [StaleLoad] spread connections over
//     all hosts; [Stay] redirects none.
//
// [SlowStart] wraps any of them. [Holders] is for clusters in which each host holds only a
// part of the content.
package policies
