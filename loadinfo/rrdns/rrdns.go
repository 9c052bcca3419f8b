package rrdns

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/miekg/dns"

	"github.com/carom-dpr/carom/internal/util/connlimit"
	"github.com/carom-dpr/carom/internal/util/setting"
	"github.com/carom-dpr/carom/loadinfo"
)

// Config configures a Server. Zero fields take the defaults stated.
type Config struct {
	// Table knows which hosts are up: that of a node, or of a loadinfo.Cluster. Required.
	Table *loadinfo.Table
	// Name is the name that clients look up, such as www.example.org. Required.
	Name string
	// NameServers are the names of the servers of Name. They must not be under Name, since
	// nobody could look up their addresses. The default is ns under Name, for which this
	// server answers with this host's own addresses.
	NameServers []string
	// Hostmaster is the mailbox for SOA, in DNS form: hostmaster.example.org is
	// hostmaster@example.org. "" means hostmaster under Name.
	Hostmaster string
	// TTL is how long resolvers may cache an answer, to the second; 0 means 5 s. A shorter
	// time brings clients to other hosts sooner, and causes more queries.
	TTL time.Duration
	// Max limits the addresses of one family in an answer; 0 means 8, which fits into 512
	// bytes. With more, clients can try more hosts on their own.
	Max int
	// Weighted chooses hosts in proportion to their weights, instead of all equally.
	Weighted bool
	// Rate is the number of responses per second over UDP for one client network, /24 or /56, with bursts of
	// twice that; 0 means 200. Above it, every second query gets a truncated response, which tells the client
	// to use TCP, and the others get none.
	Rate int
}

const (
	defaultTTL  = 5 * time.Second
	defaultMax  = 8
	defaultRate = 200
	// Default names of this server and its mailbox, before the cluster's name.
	serverPrefix     = "ns."
	hostmasterPrefix = "hostmaster."
	// ednsSize is the largest UDP payload to send or accept, in bytes: it fits any path
	// (DNS flag day 2020).
	ednsSize = 1232
)

// A Server answers queries for one name. It is a dns.Handler, for programs that run their
// own DNS server. Several goroutines may call its methods at once.
type Server struct {
	cfg     Config
	zone    string // canonical
	ns      []dns.RR
	soa     *dns.SOA
	limiter *limiter
	rand    *rand.Rand // tests replace it with a seeded one
	view    atomic.Pointer[view]
	refresh sync.Mutex // held while a view is built
	stats   counts
}

// globalSource is the source of package rand's functions, which is safe for concurrent use.
type globalSource struct{}

func (globalSource) Uint64() uint64 { return rand.Uint64() }

// Stats counts queries, each in exactly one field.
type Stats struct {
	// Answered counts queries that got addresses or other data. Empty counts those for a
	// name or type that does not exist, Refused those for other zones, Invalid those that
	// are malformed or not supported, and Failed those for which no host was up.
	Answered, Empty, Refused, Invalid, Failed uint64
	// Limited counts queries above the rate of their network.
	Limited uint64
}

type counts struct{ answered, empty, refused, invalid, failed, limited atomic.Uint64 }

// Stats returns the counts so far.
func (s *Server) Stats() Stats {
	c := &s.stats
	return Stats{
		Answered: c.answered.Load(), Empty: c.empty.Load(), Refused: c.refused.Load(),
		Invalid: c.invalid.Load(), Failed: c.failed.Load(), Limited: c.limited.Load(),
	}
}

// New returns a server. An error names the field of the configuration.
func New(cfg Config) (*Server, error) {
	if cfg.TTL == 0 {
		cfg.TTL = defaultTTL
	}
	if cfg.Max == 0 {
		cfg.Max = defaultMax
	}
	if cfg.Rate == 0 {
		cfg.Rate = defaultRate
	}
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	s := &Server{
		cfg:     cfg,
		zone:    dns.CanonicalName(cfg.Name),
		limiter: newLimiter(cfg.Rate),
		rand:    rand.New(globalSource{}),
	}
	names := cfg.NameServers
	if len(names) == 0 {
		names = []string{s.ownServer()}
	}
	for _, name := range names {
		s.ns = append(s.ns, &dns.NS{Hdr: s.header(dns.TypeNS), Ns: dns.CanonicalName(name)})
	}
	hostmaster := cfg.Hostmaster
	if hostmaster == "" {
		hostmaster = hostmasterPrefix + s.zone
	}
	s.soa = &dns.SOA{
		Hdr:  s.header(dns.TypeSOA),
		Ns:   dns.CanonicalName(names[0]),
		Mbox: dns.CanonicalName(hostmaster),
		// There are no zone transfers; the numbers are the ones that RFC 1912 recommends.
		Serial: 1, Refresh: 1200, Retry: 180, Expire: 1209600, Minttl: s.ttl(),
	}
	return s, nil
}

func (c *Config) validate() error {
	switch {
	case c.Table == nil:
		return errors.New("rrdns: Config.Table is nil: give that of a node or of a loadinfo.Cluster")
	case c.TTL < time.Second || c.TTL > 24*time.Hour:
		return invalid("TTL", "%v: want 1 s to a day", c.TTL)
	case c.Max < 0:
		return invalid("Max", "%d is negative", c.Max)
	case c.Rate < 0:
		return invalid("Rate", "%d is negative", c.Rate)
	}
	return c.validateNames()
}

func invalid(field, format string, args ...any) error {
	return fmt.Errorf("rrdns: Config.%w", setting.Errorf(field, format, args...))
}

func (s *Server) ttl() uint32       { return uint32(s.cfg.TTL / time.Second) }
func (s *Server) ownServer() string { return serverPrefix + s.zone }

func (s *Server) header(kind uint16) dns.RR_Header {
	return dns.RR_Header{Name: s.zone, Rrtype: kind, Class: dns.ClassINET, Ttl: s.ttl()}
}

// Listen opens the two sockets of a server. Port 0 picks a free port.
func Listen(local netip.AddrPort) (conn net.PacketConn, listener net.Listener, err error) {
	for range maxPortPicks {
		conn, listener, err = listenBoth(local)
		if err == nil || local.Port() != 0 {
			break
		}
	}
	return conn, listener, err
}

// maxPortPicks limits the search for a port. The kernel picks one that is free for TCP, but not always for UDP.
const maxPortPicks = 10

func listenBoth(local netip.AddrPort) (net.PacketConn, net.Listener, error) {
	listener, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(local))
	if err != nil {
		return nil, nil, fmt.Errorf("rrdns: listen on %v: %w", local, err)
	}
	port := listener.Addr().(*net.TCPAddr).AddrPort().Port()
	conn, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(local.Addr(), port)))
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("rrdns: listen on %v: %w", local, err), listener.Close())
	}
	return conn, listener, nil
}

const (
	// idleTimeout is how long a TCP connection may wait for a query.
	idleTimeout = 5 * time.Second
	// maxConns limits the number of TCP connections. Beyond it, the client with the most loses its oldest.
	maxConns = 256
	// shutdownTimeout limits the wait for queries in progress at the end.
	shutdownTimeout = time.Second
)

// Run answers queries until the context is done, and then returns nil. If a socket breaks,
// it returns an error. It closes both sockets and ends all its goroutines.
func (s *Server) Run(ctx context.Context, conn net.PacketConn, listener net.Listener) error {
	servers := []*dns.Server{
		{PacketConn: conn, UDPSize: ednsSize},
		{
			Listener:      connlimit.Listener(listener, maxConns),
			IdleTimeout:   func() time.Duration { return idleTimeout },
			ReadTimeout:   idleTimeout,
			MaxTCPQueries: -1, // closing while the client has sent more would reset the connection, and lose responses
		},
	}
	working, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var serving, started sync.WaitGroup
	for _, server := range servers {
		started.Add(1)
		markStarted := sync.OnceFunc(started.Done)
		server.NotifyStartedFunc = markStarted
		server.Handler = s
		server.MsgAcceptFunc = acceptQueries
		server.MsgInvalidFunc = func([]byte, error) { s.stats.invalid.Add(1) }
		serving.Go(func() {
			defer markStarted() // a server that fails may never have started
			if err := server.ActivateAndServe(); err != nil && ctx.Err() == nil {
				cancel(fmt.Errorf("rrdns: %w: %w", errSocket, err))
			}
		})
	}
	<-working.Done()
	started.Wait()
	for _, server := range servers {
		closing, done := context.WithTimeout(context.Background(), shutdownTimeout)
		_ = server.ShutdownContext(closing) // an error means that it has stopped already
		done()
	}
	conn.Close()
	listener.Close()
	serving.Wait()
	if err := context.Cause(working); errors.Is(err, errSocket) {
		return err
	}
	return nil
}

var errSocket = errors.New("a socket is broken")
