package realnet

import (
	"net"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb"
)

// startRequired starts a node that must have a router.
func startRequired(cfg node.Config) (*node.Node, error) {
	cfg.RequireRouter = true
	return node.Start(cfg)
}

// sendTo is a policy that sends every connection to the named host, as long as it is eligible.
type sendTo string

func (p sendTo) Build(s *lb.Snapshot) lb.Picker {
	for i := range s.Hosts {
		if h := &s.Hosts[i]; h.ID == string(p) && h.Eligible() && !s.Hosts[i].IsLocal() {
			return always(lb.Choice{Action: lb.Redirect, Host: i})
		}
	}
	return always{}
}

type always lb.Choice

func (a always) Pick(lb.Flow, time.Duration) lb.Choice { return lb.Choice(a) }

// member returns what a node knows of a host.
func member(n interface{ Control() node.Control }, id string) reports.Member {
	for _, m := range n.Control().Status().Members {
		if m.ID == id {
			return m
		}
	}
	return reports.Member{}
}

// A datagram that begins with this byte gets no answer.
const ignored = 0xff

// replyWith answers datagrams with a name, until the socket is closed.
func replyWith(socket net.PacketConn, name string) {
	for b := make([]byte, 1); ; {
		_, from, err := socket.ReadFrom(b)
		if err != nil {
			return
		}
		if b[0] != ignored {
			_, _ = socket.WriteTo([]byte(name), from)
		}
	}
}
