//go:build linux

package lab

import (
	"bytes"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/songgao/water"
	"github.com/vishvananda/netlink"
)

const (
	// maxDelayed is how many packets a delay line holds. As many again wait in the kernel, which drops the rest.
	maxDelayed = 1 << 14
	// firstDelayTable is the number of a routing table above those that the kernel reserves.
	firstDelayTable = 1000
)

// Delay delays the packets that arrive at an interface of the host, and that the host forwards to the given networks.
// The interface "lo" stands for the host's own packets. Packets keep their order, and their path has an MTU of 1500.
//
// Not all kernels have netem, so the packets take a detour through a TUN interface and this process. They are
// never early, but can be a millisecond late, and more on a busy machine. The host becomes a router. The delay lasts as
// long as the host.
func (h *Host) Delay(iface string, by time.Duration, to ...netip.Prefix) error {
	if err := h.delay(iface, by, to); err != nil {
		return fmt.Errorf("lab: host %s: delay from %s to %v: %w", h.name, iface, to, err)
	}
	return nil
}

func (h *Host) delay(iface string, by time.Duration, to []netip.Prefix) error {
	line, err := h.addDelayLine(by)
	if err != nil {
		return err
	}
	table := firstDelayTable + line.Attrs().Index
	for _, network := range to {
		route := &netlink.Route{Table: table, Dst: ipNet(network), LinkIndex: line.Attrs().Index}
		rule := netlink.NewRule()
		rule.IifName = iface
		rule.Dst = route.Dst
		rule.Table = table
		if err := errors.Join(h.nl.RouteAdd(route), h.nl.RuleAdd(rule)); err != nil {
			return err
		}
	}
	return nil
}

// addDelayLine adds an interface that gives each packet back to the host after a delay.
func (h *Host) addDelayLine(by time.Duration) (netlink.Link, error) {
	var tun *water.Interface
	if err := h.Do(func() (err error) {
		tun, err = water.New(water.Config{DeviceType: water.TUN})
		return err
	}); err != nil {
		return nil, err
	}
	h.mu.Lock()
	h.delayLines = append(h.delayLines, tun)
	h.mu.Unlock()
	go echoLate(tun, by)
	link, err := h.nl.LinkByName(tun.Name())
	if err != nil {
		return nil, err
	}
	return link, errors.Join(
		h.enableForwarding(),
		h.SetSysctl("net.ipv4.conf."+tun.Name()+".accept_local", "1"),
		h.nl.LinkSetTxQLen(link, maxDelayed),
		h.nl.LinkSetUp(link),
	)
}

// echoLate writes each packet back after a delay, until the interface is closed.
func echoLate(tun *water.Interface, by time.Duration) {
	type packet struct {
		due  time.Time
		data []byte
	}
	queue := make(chan packet, maxDelayed)
	defer close(queue)
	go func() {
		for p := range queue {
			time.Sleep(time.Until(p.due))
			_, _ = tun.Write(p.data) // a network may lose packets
		}
	}()
	buf := make([]byte, defaultMTU)
	for {
		n, err := tun.Read(buf)
		if err != nil {
			return
		}
		queue <- packet{time.Now().Add(by), bytes.Clone(buf[:n])}
	}
}
