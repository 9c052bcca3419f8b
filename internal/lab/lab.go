//go:build linux

package lab

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"
)

// LAN is the name of the segment that [Lab.AddHost] attaches hosts to.
const LAN = "lan"

// defaultMTU is that of Ethernet, in bytes.
const defaultMTU = 1500

// A Lab is a set of hosts and the segments that connect them. Several goroutines may call
// its methods at once.
type Lab struct {
	name string // begins the names of its namespaces and folders

	mu       sync.Mutex
	segments *Host    // the namespace with the bridges
	ports    int      // the number of interfaces made so far
	hosts    []*Host  // all namespaces, including that of the segments
	dirs     []string // its temporary folders
	closed   bool
}

// A Port is one network interface of a host.
type Port struct {
	// Segment names the Ethernet segment that the port is attached to. A segment is created
	// with its first port. The default is [LAN].
	Segment string
	// MTU of the interface, in bytes. The default is 1500.
	MTU int
	// Addrs are the interface's addresses, with the prefix length of their network.
	Addrs []netip.Prefix
	// MAC is the interface's MAC address. By default the kernel chooses one.
	MAC net.HardwareAddr
	// Unplugged leaves the cable out until Lab.SetLink.
	Unplugged bool
}

// segmentsName is the host name of the namespace that holds the bridges.
const segmentsName = "segments"

// labCount numbers the labs of this process, for their names.
var labCount atomic.Uint32

// New creates an empty lab, and removes what the labs of dead processes have left behind. After an error
// nothing of the new one is left. The lab must be closed.
func New() (*Lab, error) {
	removeLeftovers()
	l := &Lab{name: fmt.Sprintf("%s%d.%d", namePrefix, os.Getpid(), labCount.Add(1))}
	var err error
	if l.segments, err = l.addNamespace(segmentsName); err != nil {
		return nil, err
	}
	if err := l.segments.isolateBridges(); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

// AddHost adds a host with one interface, eth0, on the segment [LAN], that has
// the given addresses. Without addresses the interface has only a link-local one.
func (l *Lab) AddHost(name string, addrs ...netip.Prefix) (*Host, error) {
	return l.AddHostWithPorts(name, Port{Addrs: addrs})
}

// AddHostWithPorts adds a host with one interface per port: eth0, eth1 and so on. It does not
// forward packets, and has routes only to its own networks. On an error the host does not
// exist.
func (l *Lab) AddHostWithPorts(name string, ports ...Port) (*Host, error) {
	return l.addHost(name, func(h *Host) error {
		for i, p := range ports {
			if err := l.attachPort(h, i, p); err != nil {
				return fmt.Errorf("eth%d: %w", i, err)
			}
		}
		return nil
	})
}

// addHost adds a host and connects it. If that fails the host does not exist.
func (l *Lab) addHost(name string, connect func(*Host) error) (*Host, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return nil, fmt.Errorf("lab %s: host %s: %w", l.name, name, os.ErrClosed)
	}
	h, err := l.addNamespace(name)
	if err != nil {
		return nil, err
	}
	if err := connect(h); err != nil {
		l.hosts = l.hosts[:len(l.hosts)-1]
		return nil, errors.Join(fmt.Errorf("lab %s: host %s: %w", l.name, name, err), h.remove())
	}
	return h, nil
}

// AddRouter adds a host like [Lab.AddHostWithPorts] that forwards IPv4 and IPv6 between
// its ports. Traffic between ports of different MTU meets real path MTU discovery.
func (l *Lab) AddRouter(name string, ports ...Port) (*Host, error) {
	h, err := l.AddHostWithPorts(name, ports...)
	if err != nil {
		return nil, err
	}
	return h, h.enableForwarding()
}

// Close ends the processes that [Host.Start] started and removes all namespaces and
// temporary folders. It may be called more than once. Sockets that are still open keep
// their namespace alive, without a name, until they are closed.
func (l *Lab) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return nil
	}
	l.closed = true
	var errs []error
	for _, h := range l.hosts {
		h.killProcesses()
	}
	for _, h := range l.hosts {
		errs = append(errs, h.remove())
	}
	for _, dir := range l.dirs {
		errs = append(errs, unmountAndRemove(dir))
	}
	return errors.Join(errs...)
}

// addNamespace creates the namespace of a host and prepares it.
func (l *Lab) addNamespace(name string) (*Host, error) {
	h := &Host{name: name, netns: l.name + "-" + name}
	var err error
	if h.ns, err = newNamespace(h.netns); err != nil {
		err = fmt.Errorf("lab: namespace %s: %w", h.netns, err)
		if !errors.Is(err, fs.ErrExist) { // otherwise the name belongs to another lab
			err = errors.Join(err, removeNamespace(h.netns))
		}
		return nil, err
	}
	if h.nl, err = netlink.NewHandleAt(h.ns, unix.NETLINK_ROUTE); err != nil {
		return nil, errors.Join(fmt.Errorf("lab: namespace %s: netlink: %w", h.netns, err), h.remove())
	}
	if err := h.resetSysctls(); err != nil {
		return nil, errors.Join(err, h.remove())
	}
	l.hosts = append(l.hosts, h)
	return h, nil
}

// AddPort gives a host one more interface, the i-th; eth0 is 0.
func (l *Lab) AddPort(h *Host, i int, p Port) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.attachPort(h, i, p)
}

// Unplug deletes a host's i-th interface, eth0 being 0. It returns a function that creates
// it again, with the same IP and MAC addresses.
func (l *Lab) Unplug(h *Host, i int, p Port) (plug func() error, err error) {
	link, err := h.nl.LinkByName(fmt.Sprintf("eth%d", i))
	if err != nil {
		return nil, fmt.Errorf("lab: %w", err)
	}
	if err := h.nl.LinkDel(link); err != nil {
		return nil, fmt.Errorf("lab: delete %s: %w", link.Attrs().Name, err)
	}
	p.MAC = link.Attrs().HardwareAddr
	return func() error { return l.attachPort(h, i, p) }, nil
}

// attachPort creates the i-th interface of h and connects it to its segment.
func (l *Lab) attachPort(h *Host, i int, p Port) error {
	p.MTU = cmp.Or(p.MTU, defaultMTU)
	bridge, err := l.segment(cmp.Or(p.Segment, LAN))
	if err != nil {
		return err
	}
	return l.addVeth(l.segments, bridge, h, i, p)
}

// addVeth creates the i-th interface of h and connects it to a bridge in the namespace of at.
func (l *Lab) addVeth(at *Host, bridge netlink.Link, h *Host, i int, p Port) error {
	// The switch's end has the largest possible MTU, so that only each host's own MTU
	// limits what it sends.
	attrs := netlink.NewLinkAttrs()
	l.ports++
	attrs.Name = fmt.Sprintf("port%d", l.ports)
	veth := &netlink.Veth{
		LinkAttrs: attrs, PeerName: fmt.Sprintf("eth%d", i), PeerNamespace: netlink.NsFd(int(h.ns)),
		PeerHardwareAddr: p.MAC,
	}
	if err := at.nl.LinkAdd(veth); err != nil {
		return fmt.Errorf("veth: %w", err)
	}
	port, err := at.nl.LinkByName(attrs.Name)
	if err != nil {
		return err
	}
	for _, a := range p.Addrs {
		if !slices.Contains(h.addrs, a.Addr()) {
			h.addrs = append(h.addrs, a.Addr())
		}
	}
	err = errors.Join(at.nl.LinkSetMTU(port, maxMTU), at.nl.LinkSetMaster(port, bridge))
	if p.Unplugged {
		return errors.Join(err, h.configureInterface(veth.PeerName, p))
	}
	return errors.Join(
		err,
		at.nl.LinkSetUp(port),
		h.configureInterface(veth.PeerName, p),
		at.awaitCarrier(attrs.Name),
		h.awaitCarrier(veth.PeerName),
		h.awaitIPv6(veth.PeerName),
	)
}

// maxMTU is the largest MTU of a veth and of a bridge, in bytes.
const maxMTU = 65535

// segment returns the bridge of a segment, and creates it if necessary.
func (l *Lab) segment(name string) (netlink.Link, error) {
	if bridge, err := l.segments.nl.LinkByName(name); err == nil {
		return bridge, nil
	}
	return l.segments.addBridge(name)
}

// newNamespace creates a network namespace with the given name, and returns to the caller's
// own.
func newNamespace(name string) (ns netns.NsHandle, err error) {
	ns = netns.None()
	if err := mountNamespaceDir(); err != nil {
		return ns, fmt.Errorf("%s: %w", namespaceDir, err)
	}
	err = inNamespace(ns, func() (err error) {
		ns, err = netns.NewNamed(name)
		return err
	})
	return ns, err
}

// inNamespace runs f on a locked thread, in ns unless that is none. It returns the thread
// to its old namespace even if f panics or calls runtime.Goexit.
func inNamespace(ns netns.NsHandle, f func() error) error {
	runtime.LockOSThread()
	home, err := netns.Get()
	if err != nil {
		runtime.UnlockOSThread()
		return err
	}
	defer func() {
		// A thread that cannot return stays locked: the runtime then ends it with the
		// goroutine and never runs other code on it.
		if netns.Set(home) == nil {
			runtime.UnlockOSThread()
		}
		home.Close()
	}()
	if ns.IsOpen() {
		if err := netns.Set(ns); err != nil {
			return err
		}
	}
	return f()
}

// InParallel calls f with the numbers below n at once, and returns all errors.
func InParallel(n int, f func(i int) error) error {
	errs := make([]error, n)
	var calls sync.WaitGroup
	for i := range n {
		calls.Go(func() { errs[i] = f(i) })
	}
	calls.Wait()
	return errors.Join(errs...)
}
