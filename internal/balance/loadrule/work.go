package loadrule

import (
	"math"
	"time"
)

// Work counts the flows on which a host's server is working, as far as their packets show that. It is the measure of load
// that the default policy uses. Both datapaths and the simulator follow these definitions.
//
// The number of open connections would mislead (TestIdleSocketsAreNoWork): a server that reloads closes its idle ones, and
// has as much work as before.
//
// Limit: requests that take longer than PushTime look like long polls if they follow each other on an old connection. A
// download that pauses for WorkTime looks idle afterwards, if its request is older than YoungTime. The first request after
// a TLS handshake is often missed.
type Work struct {
	// Active counts TCP connections and UDP sessions. One of them is active for about WorkTime after each of these events,
	// unless it ends sooner:
	//
	//   - Its TCP handshake.
	//   - Any data of its server, while it is younger than YoungTime.
	//   - A packet of its server with more than MaxMessageLen bytes of data, which is a part of a download. With TCP, that
	//     packet must follow a request within YoungTime, or the connection must still be active. So an old WebSocket stays
	//     idle if it gets a large message now and then.
	//
	// Active is TooMany if the datapath has no room to count them all.
	Active int
	// Waiting counts TCP connections. One waits from its client's latest segment with more than MaxControlLen bytes of
	// data until its server's next data, for about WorkTime at most. BPF ignores repeated and blind segments, but
	// nftables cannot.
	//
	// A push is data that a server sends at least PushTime after the latest request, on a connection that is older than
	// YoungTime. A request within WorkTime after a push starts no wait, since it is probably the next long poll. But a
	// server that has answered no waiting connection for YoungTime makes no pushes: all its answers are late, as behind a
	// long queue. The simulator has no pushes.
	Waiting int
}

const (
	// TooMany stands for an unknown count. It is high, since a busy host must not look idle.
	TooMany = math.MaxInt32

	// WorkTime is how long a packet makes its flow count as active or waiting.
	WorkTime = 2250 * time.Millisecond
	// YoungTime is the age up to which a flow's small packets count as work. A stream of them that lasts longer is
	// probably a ticker or a chat, which costs little.
	YoungTime = 30 * time.Second
	// PushTime is how long after the latest request a server's data is a push, if the connection is no longer young.
	PushTime = 6 * time.Second

	// MaxControlLen is the most data in a client's segment that is no request. So little is taken for a message that gets
	// no answer, such as HTTP/2's WINDOW_UPDATE or a pong, also within TLS.
	MaxControlLen = 48
	// MaxMessageLen is the most data in a server's packet that is no part of a download.
	MaxMessageLen = 1000
)
