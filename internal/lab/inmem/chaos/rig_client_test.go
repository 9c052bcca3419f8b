package chaos

import (
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

const (
	// minSessionAge is the age from which a session must not be lost. The peers may not have heard of a younger one.
	minSessionAge = 2 * time.Second
	// maxWait is how long a client may have waited when the day ends.
	maxWait = 18 * time.Second
)

// A client has an address of its own, and sends one request after another. With UDP these are one flow. With TCP each is
// a connection to a random host, as if the client had looked up a name. The callers of its methods hold the world's lock.
type client struct {
	w      *world
	addr   netip.Addr
	habits dice
	pause  time.Duration // the mean time between an answer and the next request

	udpEntry       *host // the host that a UDP client dials; nil for a TCP client
	port           uint16
	conns          map[uint16]*conn // by port
	linearTimeouts int              // as tcp_syn_linear_timeouts: 4 on new Linux, and 0 for the clients that back off at once
	keepOpen       time.Duration    // how long a connection stays open after its answer

	request      int       // counts the requests, so that the timers of earlier ones do nothing
	waitingSince time.Time // zero unless the client waits for an answer
	session      session
	sessions     int // how many it has begun
}

// A session is what a server remembers of a client.
type session struct {
	host      *host // nil before the first answer
	serverRun byte
	began     time.Time
	// mayBeUntold says that a router was killed or cut off before the session had reached minSessionAge.
	mayBeUntold bool
	// isAtDeafHost says that its host has been cut off from the peers.
	isAtDeafHost bool
	// rival is a host that has begun a session with the client at about the same time. The cluster may agree on either.
	// It is nil once an answer has shown that the cluster has chosen this session.
	rival *host
}

// addClients adds clients of whom most begin at once, and the others during the day.
func (w *world) addClients(d dice) {
	const early, late = 36, 24
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := range early + late {
		c := w.addClient(netip.AddrFrom4([4]byte{198, 18, 3, byte(i)}), d)
		if i%2 == 0 || w.hasOnlyTCP {
			c.keepOpen = oneOf(d, 0, 0, 20*time.Second)
			c.pause = oneOf(d, 2*time.Second, 5*time.Second, 12*time.Second)
		} else {
			c.udpEntry = oneOf(d, w.hosts...)
			c.pause = oneOf(d, 200*time.Millisecond, 2*time.Second, 12*time.Second)
		}
		if i < early {
			c.askAfter(d.seconds(0, 1))
		} else {
			c.askAfter(d.seconds(5, 60))
		}
	}
}

// addClient adds a TCP client that has planned no request. The caller holds the lock.
func (w *world) addClient(addr netip.Addr, d dice) *client {
	c := &client{
		w:      w,
		addr:   addr,
		habits: d.fork(),
		port:   uint16(10000 + d.IntN(40000)),
		conns:  make(map[uint16]*conn),

		linearTimeouts: oneOf(d, 0, 0, 4),
	}
	w.clients[addr] = c
	return c
}

func (c *client) isUDP() bool { return c.udpEntry != nil }

func (c *client) String() string {
	if c.isUDP() {
		return fmt.Sprintf("UDP client %v of %s", c.addr, c.udpEntry.name)
	}
	return fmt.Sprintf("TCP client %v", c.addr)
}

// askAfter plans the next request, in place of any other that is planned or being repeated.
func (c *client) askAfter(d time.Duration) {
	c.request++
	request := c.request
	c.w.after(d, func() {
		if request == c.request {
			c.ask()
		}
	})
}

func (c *client) ask() {
	if c.waitingSince.IsZero() {
		c.waitingSince = time.Now()
	}
	if c.isUDP() {
		from := netip.AddrPortFrom(c.addr, c.port)
		to := netip.AddrPortFrom(c.udpEntry.addr, gamePort)
		c.w.route(nil, to.Addr(), dprtest.UDP(from, to, dprtest.Options{Payload: make([]byte, requestLen)}))
		c.askAfter(min(c.pause, time.Second))
		return
	}

	// A browser that has its first page may open two connections at once.
	c.connect()
	if c.session.host != nil && c.habits.IntN(4) == 0 {
		c.connect()
	}
}

// receive handles a packet from the LAN.
func (c *client) receive(pkt []byte) {
	h := parse(pkt)
	data := pkt[h.Len-h.PayloadLen : h.Len]
	sender := h.Source().Addr()
	switch h.Proto {
	case header.ProtoUDP:
		if sender == c.udpEntry.addr {
			c.onAnswer(c.udpEntry, data)
		}
	case header.ProtoTCP:
		if n := c.conns[h.DstPort]; n != nil && sender == n.entry.addr {
			n.receive(&h, data)
		} else if h.TCPFlags&header.RST == 0 {
			reset := dprtest.TCP(h.Destination(), h.Source(), dprtest.Options{Flags: dprtest.RST, Seq: h.Ack})
			c.w.route(nil, sender, reset)
		}
	}
}

// onAnswer handles a server's greeting, and plans the next request.
func (c *client) onAnswer(entry *host, greeting []byte) {
	server := c.w.hosts[greeting[0]]
	serverRun := greeting[1]
	switch {
	case server == entry:
	case c.isUDP():
		c.w.redirectedUDP++
	default:
		c.w.redirectedTCP++
	}
	former := c.session
	if server != former.host || serverRun != former.serverRun {
		c.judgeMove(entry, server)
		c.session = session{host: server, serverRun: serverRun, began: time.Now(), isAtDeafHost: server.isDeaf}
		c.session.mayBeUntold = slices.ContainsFunc(c.w.hosts, func(h *host) bool { return h.isDeaf })
		c.session.rival = former.host
		c.sessions++
	}
	if time.Since(former.began) >= minSessionAge {
		c.session.rival = nil
	}

	c.waitingSince = time.Time{}
	const handshakeTime = 150 * time.Millisecond
	if c.isUDP() && time.Since(c.session.began) < handshakeTime { // a session begins with a few quick datagrams
		c.askAfter(100 * time.Millisecond)
		return
	}
	c.askAfter(c.habits.seconds(0.5*c.pause.Seconds(), 1.5*c.pause.Seconds()))
}

// judgeMove is called when a client gets a new session. It has the invariant of a day: while the server of a client's
// session runs, no other server answers that client. That also rules out being served by two hosts.
func (c *client) judgeMove(entry, server *host) {
	was := c.session
	age := time.Since(was.began)
	switch {
	case was.host == nil || was.serverRun != was.host.serverRun:
		c.w.note("%v dials %s, and begins a session at %s", c, entry.name, server.name)
	case age < minSessionAge, was.mayBeUntold, server == was.rival:
		c.w.note("%v dials %s, and loses a session at %s that the peers may not have known, to %s", c, entry.name, was.host.name, server.name)
	case was.isAtDeafHost:
		c.w.note("%v dials %s, and loses a session at %s, which its peers could not reach, to %s", c, entry.name, was.host.name, server.name)
	default:
		c.w.fail("%v dials %s, and loses its session of %.1f s at %s to %s", c, entry.name, age.Seconds(), was.host.name, server.name)
	}
}

// judgeWait is called when the day ends. By then every client must be served again.
func (c *client) judgeWait() {
	if !c.waitingSince.IsZero() && time.Since(c.waitingSince) >= maxWait {
		c.w.fail("%v has had no answer for %v", c, time.Since(c.waitingSince).Round(time.Second))
	}
}

// A conn is the client's end of a connection.
type conn struct {
	client *client
	entry  *host
	port   uint16
	// seq and ack are the sequence numbers of the first byte that the client sends, and of the first that it receives.
	seq, ack uint32
	stage    stage
}

type stage uint8

const (
	connecting stage = iota
	asking
	idle
	closing
)

func (c *client) connect() { c.connectTo(oneOf(c.habits, c.w.hosts...)) }

func (c *client) connectTo(entry *host) {
	c.port++
	n := &conn{client: c, entry: entry, port: c.port, seq: c.habits.Uint32()}
	c.conns[n.port] = n
	n.enter(connecting, dprtest.Options{Flags: dprtest.SYN, Seq: n.seq - 1})
}

func (n *conn) send(segment dprtest.Options) {
	from := netip.AddrPortFrom(n.client.addr, n.port)
	to := netip.AddrPortFrom(n.entry.addr, webPort)
	n.client.w.route(nil, to.Addr(), dprtest.TCP(from, to, segment))
}

// enter begins a stage, and repeats its segment until the stage is over. The pauses are those of a SYN, and the client
// gives up after 15 to 19 s.
func (n *conn) enter(next stage, segment dprtest.Options) {
	maxTries := 4 + n.client.linearTimeouts
	n.stage = next
	var try func(tries int)
	try = func(tries int) {
		if n.client.conns[n.port] == nil || n.stage != next {
			return
		}
		if tries == maxTries {
			n.end()
			return
		}
		n.send(segment)
		n.client.w.after(time.Second<<max(tries-n.client.linearTimeouts, 0), func() { try(tries + 1) })
	}
	try(0)
}

func (n *conn) receive(h *header.Packet, data []byte) {
	if h.TCPFlags&header.RST != 0 {
		n.end()
		return
	}
	switch n.stage {
	case connecting:
		if h.TCPFlags == header.SYN|header.ACK {
			n.ack = h.Seq + 1
			n.send(dprtest.Options{Flags: dprtest.ACK, Seq: n.seq, Ack: n.ack})
			n.enter(asking, dprtest.Options{Flags: dprtest.ACK, Seq: n.seq, Ack: n.ack, Payload: make([]byte, requestLen)})
		}
	case asking:
		if len(data) == greetingLen {
			n.stage = idle
			fin := dprtest.Options{Flags: dprtest.FIN | dprtest.ACK, Seq: n.seq + requestLen, Ack: n.ack + greetingLen}
			n.client.w.after(n.client.keepOpen, func() { n.enter(closing, fin) })
			n.client.onAnswer(n.entry, data)
		}
	case closing:
		if h.TCPFlags&header.FIN != 0 {
			n.send(dprtest.Options{Flags: dprtest.ACK, Seq: n.seq + requestLen + 1, Ack: n.ack + greetingLen + 1})
			n.end()
		}
	}
}

// end forgets a connection. If it has had no answer, the client soon tries again.
func (n *conn) end() {
	delete(n.client.conns, n.port)
	if n.stage < idle {
		n.client.askAfter(time.Second)
	}
}
