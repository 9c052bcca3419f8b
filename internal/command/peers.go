package command

import (
	"errors"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/resolve"
	"github.com/carom-dpr/carom/internal/setting"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/gossip"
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
		readList(top, "peers", &s.seeds, s.parseSeed)
		s.Transport = s.newGossip
		return
	}
	top.list("peers", func(n *yaml.Node, path string) {
		top.doc.scalar(n, path, func(text string) error { return s.addPeer(text, path) })
	})
	if len(s.Peers)+len(s.PeerNames) == 0 && s.Addr.Is4() {
		s.Peers = []netip.AddrPort{netip.AddrPortFrom(broadcastOf(s.Addr), s.reportPort())}
	}
}

// addPeer adds a destination of reports, which is at path in the file. The port is optional, since it is the same
// on all hosts.
func (s *settings) addPeer(text, path string) error {
	a, err := netip.ParseAddrPort(text)
	if addr, short := netip.ParseAddr(text); short == nil {
		a, err = netip.AddrPortFrom(addr, s.reportPort()), nil
	}
	name := strings.TrimSuffix(text, ":"+strconv.Itoa(int(s.reportPort())))
	switch {
	case slices.Contains(s.Peers, a) || slices.Contains(s.PeerNames, name):
		return errors.New("it appears twice: remove one")
	case resolve.IsName(name):
		s.PeerNames = append(s.PeerNames, name)
	case err != nil || a.Port() == 0 || a.Addr().IsUnspecified():
		return errors.New("give an address, such as 192.0.2.12 or 192.0.2.255 for its whole network, or a name in DNS")
	default:
		s.doc.origins[setting.Item("peers", len(s.Peers))] = path
		s.Peers = append(s.Peers, a)
	}
	return nil
}

func (s *settings) parseSeed(text string) (string, error) {
	if _, _, err := net.SplitHostPort(text); err != nil {
		text = net.JoinHostPort(text, strconv.Itoa(int(s.reportPort())))
	}
	return text, gossip.ValidateSeed(text)
}

// networkOf returns the network of an address of this host, or the zero Prefix if no interface has it.
func networkOf(addr netip.Addr) netip.Prefix {
	for _, p := range network.Prefixes() {
		if p.Addr() == addr {
			return p.Masked()
		}
	}
	return netip.Prefix{}
}

// broadcastOf returns the broadcast address of the IPv4 network of an address of this host. If no
// interface has the address, which is reported elsewhere, it returns 255.255.255.255.
func broadcastOf(addr netip.Addr) netip.Addr {
	own := networkOf(addr)
	last := own.Addr().AsSlice()
	if last == nil {
		return netip.AddrFrom4([4]byte{255, 255, 255, 255})
	}
	for i, mask := range net.CIDRMask(own.Bits(), 32) {
		last[i] |= ^mask
	}
	broadcast, _ := netip.AddrFromSlice(last)
	return broadcast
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

// newGossip implements node.Config.Transport. Unlike gossip.Via it uses sockets that are open already, so
// that "carom check" tests them.
func (s *settings) newGossip(host loadinfo.TransportConfig) (_ loadinfo.Transport, err error) {
	s.gossip, err = gossip.New(gossip.Config{
		Table: host.Table, Conn: s.listeners.gossipUDP, Listener: s.listeners.gossipTCP, Seeds: s.seeds, Keys: host.Keys, Period: host.Period, Logger: host.Logger,
	})
	if err != nil {
		return nil, err
	}
	return s.gossip, nil
}
