package command

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"

	"github.com/carom-dpr/carom/internal/gossip"
	"github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/setting"
)

// The values of transport.
const (
	transportBroadcast = "broadcast"
	transportGossip    = "gossip"
)

// readPeers reads the transport of reports, and their destinations. With gossip, these are the hosts
// through which this one finds the others.
func (s *settings) readPeers(top *section) {
	transport := transportBroadcast
	top.scalar("transport", func(text string) error {
		if text != transportBroadcast && text != transportGossip {
			return errors.New("give broadcast or gossip")
		}
		transport = text
		return nil
	})
	if transport == transportGossip {
		s.Transport = s.newGossip
	}
	readList(top, "peers", &s.Peers, s.parsePeer)
}

// parsePeer removes the port from a destination of reports, since that is the same on all hosts.
func (s *settings) parsePeer(text string) (string, error) {
	host, port, err := net.SplitHostPort(text)
	switch {
	case err != nil:
		return text, nil
	case port != strconv.Itoa(int(s.reportPort())):
		return text, fmt.Errorf("it has a different port than report_port: give %d, or set report_port: %s on all hosts", s.reportPort(), port)
	}
	return host, nil
}

func portError(err error, at netip.AddrPort) error {
	return setting.Errorf("ReportPort", "%d: %w: stop the process that uses it, or choose another port on all hosts", at.Port(), err)
}

func (d *listeners) openGossip(at netip.AddrPort) error {
	conn, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(at))
	if err != nil {
		return portError(err, at)
	}
	d.gossipUDP, d.closers = conn, append(d.closers, conn)
	ln, err := net.Listen("tcp", at.String())
	if err != nil {
		return portError(err, at)
	}
	d.gossipTCP, d.closers = ln, append(d.closers, ln)
	return nil
}

// newGossip implements node.Config.Transport. Unlike package loadinfo/gossip it uses sockets that are open already, so
// that "carom check" tests them.
func (s *settings) newGossip(host reports.TransportConfig) (reports.Transport, error) {
	g, err := gossip.New(gossip.Config{
		Table: host.Table, Conn: s.listeners.gossipUDP, Listener: s.listeners.gossipTCP, Seeds: host.Peers, Keys: host.Keys, Period: host.Period, Logger: host.Logger,
	})
	if err != nil {
		return nil, err
	}
	return g, nil
}
