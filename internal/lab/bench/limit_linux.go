package main

import (
	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/node/access"
)

// unreachedLimit is a Service.MaxConnections that the measurements do not reach.
const unreachedLimit = 1000

// withLimit returns the name of a forwarder's copy whose servers have unreachedLimit.
func withLimit(name string) string { return name + ", with a limit" }

// limitedForwarders returns these copies, for a host's own clients and for redirected ones on both datapaths.
func limitedForwarders() []forwarder {
	list := []forwarder{
		{name: caromLocal, setUp: setUpLocal},
		{name: caromL2, setUp: setUpRedirect},
		{name: userspaceLocal, setUp: setUpLocal, userspace: &userspaceRouter{}},
		{name: userspaceL2, setUp: setUpRedirect, userspace: &userspaceRouter{Mode: dpr.L2}},
	}
	for i := range list {
		list[i].name = withLimit(list[i].name)
		list[i].maxConnections = unreachedLimit
		list[i].pairsOnly = true
	}
	return list
}

// limitComparison says what a limit that is not reached costs a forwarder in new connections.
// To measure one, give -forwarder both its name and that of withLimit. The ratios, with their confidence intervals:
//
//	carom, local    BPF, a host's own clients         0.86 (0.48 to 0.94)
//	carom, L2       BPF, redirected clients           1.00 (0.80 to 1.21)
//	dpr/tun, local  user space, a host's own clients  1.02 (0.96 to 1.13)
//	dpr/tun, L2     user space, redirected clients    0.88 (0.78 to 1.04)
func limitComparison(name string) comparison { return comparison{rowHTTPConn, withLimit(name), name} }

// keepsLimit reports whether a router has a limit in force.
func keepsLimit(n *node.Node) bool {
	return access.Inspector(n).Status().Services["tcp"].MaxConnections > 0
}
