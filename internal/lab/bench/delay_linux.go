package main

import (
	"net"
	"net/netip"
	"time"

	"github.com/songgao/water"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// delayPackets delays all packets that this host sends to some IPv4 addresses, until the process ends. They
// take a detour through a TUN interface, since not all kernels have netem.
func delayPackets(to []netip.AddrPort, by time.Duration) error {
	tun, err := water.New(water.Config{DeviceType: water.TUN})
	if err != nil {
		return err
	}
	link, err := netlink.LinkByName(tun.Name())
	if err != nil {
		return err
	}
	if err := netlink.LinkSetUp(link); err != nil {
		return err
	}
	for _, target := range to {
		dst := &net.IPNet{IP: target.Addr().AsSlice(), Mask: net.CIDRMask(32, 32)}
		if err := netlink.RouteAdd(&netlink.Route{LinkIndex: link.Attrs().Index, Dst: dst}); err != nil {
			return err
		}
	}
	out, err := unix.Socket(unix.AF_INET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_RAW)
	if err != nil {
		return err
	}
	if err := unix.BindToDevice(out, "eth0"); err != nil {
		return err
	}
	queue := make(chan delayedPacket, 1<<16)
	go func() {
		for buf := make([]byte, 1500); ; {
			n, err := tun.Read(buf)
			if err != nil {
				return
			}
			if buf[0]>>4 == 4 {
				queue <- delayedPacket{time.Now().Add(by), append([]byte(nil), buf[:n]...)}
			}
		}
	}()
	go func() {
		for p := range queue {
			time.Sleep(time.Until(p.due))
			_ = unix.Sendto(out, p.data, 0, &unix.SockaddrInet4{Addr: [4]byte(p.data[16:20])}) // TCP retransmits what is lost
		}
	}()
	return nil
}

type delayedPacket struct {
	due  time.Time
	data []byte
}
