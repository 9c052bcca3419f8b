package loadrule

import (
	"math"
	"time"
)

// Work counts the flows on which a host's server is working, as far as their packets show that. It is the measure of load
// that the default policy uses. Both datapaths and the simulator follow these definitions.
//
// The number of open connections would mislead (TestIdleSocketsAreNoWork). For example, a server that reloads closes
// its idle connections, and would then look less loaded, although it has as much work as before.
//
// Limit: requests that take longer than PushTime (6 s) look like long polls, and do not count as waiting, if they
// follow each other on a connection older than YoungTime (30 s). A download that pauses for WorkTime (2.25 s) looks
// idle afterwards, if its request is older than YoungTime. The first request after a TLS handshake often does not count
// as waiting.
//
// Limit: a proxy's pool has such old connections, so a server that it overloads may show no queue. Slow uploads and some
// long polls count as waiting, and a steady stream of large messages counts as a download.
type Work struct {
	// Active counts the TCP connections and long-lived UDP flows that have had work lately. A flow is active for about
	// WorkTime (2.25 s) after each of these events, unless it ends sooner:
	//
	//   - Its TCP handshake.
	//   - Any data from the server, while the flow is younger than YoungTime (30 s).
	//   - A packet of its server with more than MaxMessageLen bytes of data, which is a part of a download. With TCP, that
	//     packet must follow a request within YoungTime, or the connection must still be active. So an old WebSocket stays
	//     idle if it gets a large message now and then.
	//
	// Active is TooMany if the datapath has no room to count them all.
	Active int
	// Waiting counts the TCP connections that wait for the server's answer. A connection waits from its latest request,
	// which is a client's segment with more than MaxControlLen (48) bytes of data, until the server's next data, and
	// for about WorkTime (2.25 s) at most. BPF ignores a segment that is retransmitted, or forged without knowledge of
	// the sequence numbers; nftables cannot.
	//
	// Long polls wait without causing work, so they are left out as follows. A push is data that a server sends at
	// least PushTime (6 s) after the latest request, on a connection that is older than YoungTime (30 s). A request
	// within WorkTime after a push starts no wait, since it is probably the next long poll. But if a server has
	// answered no waiting connection for YoungTime, none of its data counts as a push: all its answers are late, so it
	// probably has a long queue. The simulator does not model pushes.
	Waiting int
}

const (
	// TooMany is the value of Work.Active if the datapath has no room to count all active flows. It is high, since a
	// busy host must not look idle.
	TooMany = math.MaxInt32

	// WorkTime is how long a packet makes its flow count as active or waiting.
	WorkTime = 2250 * time.Millisecond
	// YoungTime is the age of a flow up to which the server's small packets count as work. A stream of small packets
	// that lasts longer is probably a ticker or a chat, which costs little.
	YoungTime = 30 * time.Second
	// PushTime is how long after the latest request a server's data counts as a push, such as the answer to a long
	// poll. That applies only on a connection older than YoungTime. The request that follows a push does not count as
	// waiting.
	PushTime = 6 * time.Second

	// MaxControlLen is the most bytes of data that a client's segment can have without counting as a request. So short
	// a segment is taken for a message that gets no answer, such as HTTP/2's WINDOW_UPDATE or a WebSocket's pong, even
	// with the overhead of TLS.
	MaxControlLen = 48
	// MaxMessageLen is the most bytes of data that a server's packet can have without counting as a part of a download.
	MaxMessageLen = 1000
)
