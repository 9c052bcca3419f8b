package main

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/hostnet"
	"github.com/carom-dpr/carom/internal/cgroup"
	"github.com/carom-dpr/carom/internal/ownport"
)

// examine checks whether a router with these settings can do its work on this host.
func (s *settings) examine(f *findings) {
	f.tried("packet sockets", mayProbe())
	f.tried("address", s.hasAddr())
	f.tried("BPF file system", s.mayPin())
	if _, err := cgroup.Root(); err != nil {
		f.add("control groups", "", "note", fmt.Sprintf("connections are counted late: %v", err))
	}
	f.tried("connection tracking", trackingHasRoom("/proc/sys/net/netfilter"))
}

// examineAlone does the same if no router is running, and also checks what one needs to start.
func (s *settings) examineAlone() *findings {
	f := &findings{host: s.ID}
	f.tried("privileges and kernel", hostnet.Probe())
	s.examine(f)
	f.tried("ports", s.hasPorts())
	return f
}

// ready prints warnings about this host, and returns what keeps a router from working here.
func (s *settings) ready(out io.Writer) error {
	f := s.examineAlone()
	var errs []error
	for i := range f.list {
		switch x := &f.list[i]; x.Level {
		case "bad":
			errs = append(errs, errors.New(x.Text))
		case "note":
			fmt.Fprintln(out, "warning: "+x.Text)
		}
	}
	if len(errs) == 0 {
		return nil
	}
	return fmt.Errorf("this host is not ready:\n%w", errors.Join(errs...))
}

// mayProbe returns an error if peers cannot be probed.
func mayProbe() error {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("packet sockets (CAP_NET_RAW): %w; without them the router does not start", err)
	}
	return unix.Close(fd)
}

func (s *settings) hasAddr() error {
	if !networkOf(s.Addr).IsValid() {
		return fmt.Errorf("no interface of this host has addr %v: give one of its own addresses", s.Addr)
	}
	for _, name := range s.Interfaces {
		if _, err := net.InterfaceByName(name); err != nil {
			return fmt.Errorf("interfaces: this host has no interface %s", name)
		}
	}
	return nil
}

// mayPin returns an error if the router cannot write to the folder of pin.
func (s *settings) mayPin() error {
	if s.Pin == "" {
		return nil
	}
	dir := s.Pin
	if _, err := os.Stat(dir); err != nil {
		dir = filepath.Dir(dir) // the router makes the folder
	}
	var is unix.Statfs_t
	err := unix.Statfs(dir, &is)
	if err == nil && uint32(is.Type) != unix.BPF_FS_MAGIC {
		err = errors.New("no BPF file system is mounted there (mount -t bpf bpf /sys/fs/bpf)")
	}
	if err == nil {
		err = unix.Access(dir, unix.W_OK)
	}
	if err != nil {
		return fmt.Errorf("pin %s: %w: let the router's user write there, or connections that peers serve end with the router", s.Pin, err)
	}
	return nil
}

// trackingHasRoom returns an error if the kernel's connection tracking table is almost full.
func trackingHasRoom(folder string) error {
	number := func(name string) int {
		text, _ := os.ReadFile(filepath.Join(folder, name)) // missing if nothing is tracked
		n, _ := strconv.Atoi(strings.TrimSpace(string(text)))
		return n
	}
	count, most := number("nf_conntrack_count"), number("nf_conntrack_max")
	if count*10 > most*9 {
		return fmt.Errorf("%d of %d entries of the connection tracking table are in use, and the kernel drops new connections when it is full: raise net.netfilter.nf_conntrack_max", count, most)
	}
	return nil
}

// hasPorts returns an error if another process uses the tunnel's port.
func (s *settings) hasPorts() error {
	if conn, err := net.Dial("unix", s.socket); err == nil {
		return conn.Close() // the router itself uses it
	}
	at := net.UDPAddr{IP: s.Addr.AsSlice(), Port: int(s.tunnelPort())}
	conn, err := ownport.ListenUDP(at.AddrPort())
	switch {
	case errors.Is(err, unix.EADDRINUSE):
		return fmt.Errorf("tunnel_port %d: another process uses it: stop that process, or choose another port on all hosts", at.Port)
	case err != nil:
		return nil // the other checks report the reason
	}
	return conn.Close()
}
