package sockdiag

import "net/netip"

// A Pair has the two ends of a connection.
type Pair struct{ Local, Remote netip.AddrPort }
