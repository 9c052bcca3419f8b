// Package evidence has the input of outlier detection (passive health checks). That is what the engine and the datapaths
// observe of how clients fare: samples of connections, and what becomes of handshakes. Package eligibility judges hosts by
// it.
package evidence

import "time"

// A Sample is the beginning or the end of a TCP connection that this host serves. For each service, at most one new
// connection is sampled per SampleInterval. The end of one that lasts for minutes may be missed.
//
// For a UDP service of this host it is a datagram: any reply, for which Ended is true, or else a request of a flow that
// has had no reply. At most one of each kind is sampled per SampleInterval. They have no duration and no length,
// and replies are never Redirected.
type Sample struct {
	// Service is the service's name.
	Service string
	// Ended is false for the server's SYN-ACK, and true for the first FIN or reset of either side.
	Ended bool
	// ByServer says that the server has ended the connection.
	ByServer bool
	// Redirected says that a policy has sent the connection there, and not the client.
	Redirected bool
	// Duration is the time from the SYN-ACK to the end, and Bytes how much the server had sent by then, as far
	// as the last segment tells. Both are 0 if it tells nothing.
	Duration time.Duration
	Bytes    uint32
}

const (
	// SampleInterval is SAMPLE_INTERVAL_NS of samples.h.
	SampleInterval = 20 * time.Millisecond
	// MaxSamples is how many connections are sampled at once, and how many samples wait to be taken.
	MaxSamples = 4096
)
