package flow

// DialerHopLimit marks the packets of Node.DialContext, whose serving host is already chosen. The hop limit is the one
// field that a program can set without privileges, and that clouds and routers pass on. Systems begin with 64, 127, 128
// or 255. Other releases read the mark, so it must not change.
const DialerHopLimit = 192

// IsDialerHopLimit reports whether a packet that arrives with a hop limit has begun with DialerHopLimit.
func IsDialerHopLimit(limit uint8) bool {
	const maxHops = 32
	return DialerHopLimit-maxHops < limit && limit <= DialerHopLimit
}
