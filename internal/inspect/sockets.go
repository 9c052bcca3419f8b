package inspect

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/inspect/choices"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/linux/network"
)

// A drain cannot move the clients that carom does not balance: local programs, containers, and those at an address of no
// service. They may never stop coming, so a drain cannot wait for all their connections. It looks at the servers' sockets,
// and waits only while a transfer or a request is under way.

const (
	// turnTime is how long data must flow in only one direction to be a transfer. If both ends send within that time, requests
	// and answers take turns, as with a monitor.
	turnTime = 3 * time.Second
	// firstAnswerTime is how long a new connection may wait for an answer, and still be like a monitor's.
	firstAnswerTime = time.Second
	// stallTime is how long a request without an answer, or a transfer without progress, holds a drain.
	stallTime = 30 * time.Second
)

// holdsDrain reports whether a transfer or a request is under way on a connection. age is the time since the drain was last
// requested.
//
// Limit: TLS and HTTP/2 send data of their own. So a slow first request, or a download that the client acknowledges,
// may look like a monitor, and hold no drain. A monitor's acknowledgement may look like a request, and hold the drain
// until the next poll.
//
// Limit: if a remote client uses a container's published port, only the times of its packets are known. So even a
// monitor holds the drain while packets pass, for up to stallTime.
func holdsDrain(c *network.ServerConn, age time.Duration) bool {
	requests, answers := c.Requests, c.Answers
	silence := min(requests.Silence, answers.Silence)
	// The kernel's clock is coarse, so a request that follows an answer at once has the same time.
	winsTie := requests.Silence == answers.Silence && requests.Segments == answers.Segments+1
	isUnanswered := answers.Segments == 0 || requests.Silence < answers.Silence || winsTie
	switch {
	case silence >= stallTime, requests.Segments+answers.Segments == 0:
		return false
	case silence < turnTime && age < turnTime: // A transfer that has just begun looks like a turn.
		return true
	case c.IsOpaque: // It may be a transfer or a monitor.
		return silence < turnTime && age < stallTime
	case !isUnanswered:
		return requests.Silence >= turnTime && (answers.Silence < turnTime || answers.IsQueued)
	case answers.Silence >= stallTime && age >= stallTime: // The client may expect no answers, as one that sends logs.
		return requests.Silence < turnTime
	case answers.Segments == 0:
		return answers.Silence >= firstAnswerTime
	case answers.Silence-requests.Silence < firstAnswerTime:
		// The client may merely have acknowledged an answer, as in HTTP/2. A monitor that does so must not renew its hold.
		return requests.Silence >= age
	}
	return answers.Silence >= turnTime
}

// A serverUse says what the sockets of a service's server show. It includes the connections that carom balances.
type serverUse struct {
	served     int       // the balanced connections at the time of the listing
	open, busy connTally // The busy ones hold a drain.
	// omitted says that remote clients use the IP version which the service lacks, and what to do.
	omitted string
	err     error // why the sockets are unknown
}

// A connTally counts connections, and keeps the first of their clients.
type connTally struct {
	conns   int
	clients []string
}

func (t *connTally) add(client netip.Addr) {
	const maxNamed = 8
	t.conns++
	switch {
	case len(t.clients) > maxNamed || slices.Contains(t.clients, client.String()):
	case len(t.clients) == maxNamed:
		t.clients = append(t.clients, "others")
	default:
		t.clients = append(t.clients, client.String())
	}
}

// String names the connections for a drain, which asks only when those that carom balances have ended.
func (t connTally) String() string {
	clients := strings.Join(slices.Sorted(slices.Values(t.clients)), ", ")
	return fmt.Sprintf("%s of local or other clients that carom does not balance (%s)", choices.FormatConns(t.conns), clients)
}

// A socketListing is the last result of listing the servers' sockets.
type socketListing struct {
	mu        sync.Mutex
	uses      map[string]serverUse // by service; immutable
	until     time.Time            // when the sockets may be listed again
	drainedAt time.Time            // when a drain was last requested
}

// lookAtServers returns the use of each service's server. A host may have very many sockets, so the result lasts much
// longer than it has taken to get.
//
// Limit: it may miss the clients of the IP version that a service lacks if they make only short requests, and close
// first. And it takes them for served clients if the server closes several of their connections unanswered within 3 s.
func (r *run) lookAtServers(s *status.Status) map[string]serverUse {
	const (
		lifetimePerListTime = 15
		maxConns            = 200_000 // With more, the peers' calls would time out.
	)
	if len(s.Services) == 0 || s.Conns.Served > maxConns {
		return nil
	}
	r.listing.mu.Lock()
	defer r.listing.mu.Unlock()
	began := time.Now()
	if began.Before(r.listing.until) {
		return r.listing.uses
	}
	age := began.Sub(r.listing.drainedAt)
	conns, err := r.source.ServerConns()
	uses := make(map[string]serverUse)
	for name, service := range s.Services {
		uses[name] = serverUse{served: service.Conns, err: err}
	}
	ended := make(map[string]int) // recent connections of the omitted IP version, by service
	for i := range conns {
		c := &conns[i]
		u := uses[c.Service]
		if !c.HasEnded {
			u.open.add(c.Client.Addr())
		}
		if holdsDrain(c, age) {
			u.busy.add(c.Client.Addr())
		}
		// A scanner gets no data, and as a rule closes first. A short request leaves a socket only if the server closes first.
		mayBeServed := c.HasEnded || c.Answers.Segments > 0
		if c.IsOpaque {
			mayBeServed = c.Answers.Silence < turnTime
		}
		if u.omitted == "" && c.OmittedAt != "" && mayBeServed {
			if isListed, isPeer := r.source.IsDirect(c.Service, c.Client.Addr()); !isListed && !isPeer {
				if ended[c.Service]++; !c.HasEnded || ended[c.Service] > 1 {
					u.omitted = describeOmitted(c, s.Services[c.Service].Addrs)
				}
			}
		}
		uses[c.Service] = u
	}
	r.listing.uses = uses
	r.listing.until = time.Now().Add(lifetimePerListTime * time.Since(began))
	return uses
}

// noteDrain records that a drain was requested. A transfer may have begun just before, so earlier listings do not count.
func (l *socketListing) noteDrain() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.drainedAt = time.Now()
	l.until = time.Time{}
}

// describeOmitted says how a service with some addresses can get that of a connection, too.
func describeOmitted(c *network.ServerConn, addrs []netip.Addr) string {
	version := "IPv6"
	if c.Frontend.Addr().Is4() {
		version = "IPv4"
	}
	list := strings.ReplaceAll(fmt.Sprint(append(slices.Clip(addrs), c.Frontend.Addr())), " ", ", ")
	return fmt.Sprintf("clients such as %v use %s over %s, which carom neither balances nor drains: give the service \"addrs: %s\" here, "+
		"and on each other host its own (\"addrs: [%s]\" names an interface's main addresses), or list these clients in direct",
		c.Client.Addr(), c.Service, version, list, c.OmittedAt)
}
