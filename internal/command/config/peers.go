package config

import (
	"errors"
	"fmt"
	"net"
	"strconv"

	"github.com/carom-dpr/carom/loadinfo/gossip"
)

// The values of transport.
const (
	transportBroadcast = "broadcast"
	transportGossip    = "gossip"
)

// ClusterWide returns the settings in which hosts must agree to work together, by their keys and with their defaults.
// A check compares the values with those of a router that may be of another release, so their form must not change.
func (s *Settings) ClusterWide() map[string]string {
	transport := transportBroadcast
	if s.Transport != nil {
		transport = transportGossip
	}
	return map[string]string{
		"cluster":     strconv.Quote(s.Cluster),
		"transport":   transport,
		"tunnel_port": strconv.Itoa(int(s.tunnelPort())),
		"report_port": strconv.Itoa(int(s.reportPort())),
	}
}

// readPeers reads the transport of reports, and their destinations. With gossip, these are the hosts
// through which this one finds the others.
func (s *Settings) readPeers(top *section) {
	transport := transportBroadcast
	top.word("transport", func(text string) error {
		if text != transportBroadcast && text != transportGossip {
			return errors.New("give broadcast or gossip")
		}
		transport = text
		return nil
	})
	if transport == transportGossip {
		s.Transport = gossip.New(gossip.Config{})
	}
	readList(top, "peers", &s.Peers, s.parsePeer)
}

// parsePeer removes the port from a destination of reports, since that is the same on all hosts.
func (s *Settings) parsePeer(text string) (string, error) {
	host, port, err := net.SplitHostPort(text)
	switch {
	case err != nil:
		return text, nil
	case port == "0":
		return text, errors.New("give an address or a name, without that port")
	case port != strconv.Itoa(int(s.reportPort())):
		return text, fmt.Errorf("it has a different port than report_port: give %d, or set report_port: %s on all hosts", s.reportPort(), port)
	}
	return host, nil
}
