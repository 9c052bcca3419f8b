package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/internal/lab"
)

// A testbed is a network with a client, an entry host and a server, and one way to get
// from the one to the other. All worlds stand at once and are idle but one.
type testbed struct {
	name      string
	ctx       context.Context
	lab       *lab.Lab
	dir       string
	client    *host
	entry     *host
	server    *host
	flooder   *host      // where there is one
	target    netip.Addr // what clients dial
	answers   byte       // the server that has to answer
	forwarder []*child
	others    []*child
	noUDP     bool
	aside     bool
	threads   int         // wrk's
	baseline  string      // see forwarder
	user      *userRouter // see forwarder
}

type host struct {
	*lab.Host
	cgroup string // see newCgroup; empty if it has none
}

// A forwarder is a way from the client to the server.
type forwarder struct {
	name string
	// missing says what this machine lacks for it, "" if nothing.
	missing func() string
	// set makes it; it may change the world's target.
	set   func(w *testbed) error
	noUDP bool
	// aside keeps it out of the table: it is for rows of its own.
	aside bool
	// routed puts a router before the server.
	routed bool
	// baseline is the program for its routers, if that is not this one.
	baseline string
	// user is set if its routers work in user space. It is in a table of its own then.
	user *userRouter
}

// The servers' names.
const (
	atServer = 's'
	atEntry  = 'e'
)

// newTestbed builds a world and waits until the client reaches a server through the
// forwarder. If it fails nothing is left behind.
func newTestbed(ctx context.Context, f *forwarder) (*testbed, error) {
	dir, err := os.MkdirTemp("", "carom-bench-")
	if err != nil {
		return nil, err
	}
	w := &testbed{name: f.name, ctx: ctx, dir: dir, answers: atServer, noUDP: f.noUDP, baseline: f.baseline, user: f.user}
	if err := w.build(f); err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w", f.name, err), w.close())
	}
	return w, nil
}

func (w *testbed) build(f *forwarder) (err error) {
	if w.lab, err = lab.New(lab.Config{}); err != nil {
		return err
	}
	for i, h := range []**host{&w.client, &w.entry, &w.server} {
		network := byte(0)
		if f.routed && h == &w.server {
			network = 1
		}
		if *h, err = w.addHost([]string{"client", "entry", "server"}[i], port(network, i+1)); err != nil {
			return err
		}
	}
	if f.baseline != "" {
		for _, h := range []*host{w.entry, w.server} {
			if h.cgroup, err = newCgroup(); err != nil {
				return err
			}
		}
	}
	if f.routed {
		if err := w.addRouter(); err != nil {
			return err
		}
	}
	w.target = w.entry.Addr4()
	if err := w.serve(w.server, serverRole{Name: atServer}); err != nil {
		return err
	}
	if err := f.set(w); err != nil {
		return err
	}
	return w.awaitReachable()
}

// port returns the i-th one of a network.
func port(network byte, i int) lab.Port {
	return lab.Port{Segment: []string{"", "far"}[network], Addrs: []netip.Prefix{
		netip.PrefixFrom(netip.AddrFrom4([4]byte{198, 18, network, byte(i)}), 24),
		netip.PrefixFrom(netip.AddrFrom16([16]byte{0: 0xfd, 7: network, 15: byte(i)}), 64),
	}, MAC: net.HardwareAddr{0x02, 0, 0, 0, network, byte(i)}}
}

// addRouter connects the two networks.
func (w *testbed) addRouter() error {
	ports := []lab.Port{port(0, 254), port(1, 254)}
	if _, err := w.lab.AddRouter("router", ports...); err != nil {
		return err
	}
	for _, h := range []*host{w.client, w.entry, w.server} {
		here, there := 0, 1
		if h == w.server {
			here, there = 1, 0
		}
		for i := range ports[here].Addrs {
			if err := h.AddRoute(ports[there].Addrs[i].Masked(), ports[here].Addrs[i].Addr()); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *testbed) addHost(name string, p lab.Port) (*host, error) {
	h, err := w.lab.AddHostWithPorts(name, p)
	if err != nil {
		return nil, err
	}
	for _, s := range [][2]string{
		// One connection per request needs a port each.
		{"net.ipv4.ip_local_port_range", "1024 65535"},
		{"net.ipv4.ip_local_reserved_ports", "6080-6082,8080"}, // routers and servers that start later need these
		{"net.ipv4.tcp_tw_reuse", "1"},
		{"net.core.somaxconn", "4096"},
		// The table of paths and their round-trip times would carry over from cell to cell.
		{"net.ipv4.tcp_no_metrics_save", "1"},
		{"net.ipv4.conf.all.send_redirects", "0"},
		{"net.ipv4.conf.eth0.send_redirects", "0"},
	} {
		if err := h.SetSysctl(s[0], s[1]); err != nil {
			return nil, err
		}
	}
	return &host{Host: h}, nil
}

func (w *testbed) serve(h *host, r serverRole) error {
	c, err := startRole(h.Host, "server", role{Server: &r, Cgroup: h.cgroup})
	if err != nil {
		return err
	}
	w.others = append(w.others, c)
	return c.awaitReady(w.ctx)
}

// awaitReachable waits until the right server answers the client.
func (w *testbed) awaitReachable() error {
	deadline := time.Now().Add(startTimeout)
	for {
		got, err := w.ask(w.client, w.target, cmdName, 1)
		if err == nil && got[0] == w.answers {
			return nil
		}
		if err := errors.Join(w.forwards(), w.pause(50*time.Millisecond)); err != nil {
			return err
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("the client does not reach the server: %v, answer %q", err, got)
		}
	}
}

// forwards returns an error if a process of the forwarder has ended.
func (w *testbed) forwards() error {
	for _, c := range w.forwarder {
		if err := c.lives(); err != nil {
			return err
		}
	}
	return nil
}

func (w *testbed) pause(d time.Duration) error {
	select {
	case <-w.ctx.Done():
		return w.ctx.Err()
	case <-time.After(d):
		return nil
	}
}

// ask sends a command to a bulk server and returns the n bytes of its answer.
func (w *testbed) ask(from *host, to netip.Addr, cmd byte, n int) ([]byte, error) {
	ctx, cancel := context.WithTimeout(w.ctx, 5*time.Second)
	defer cancel()
	c, err := from.DialContext(ctx, "tcp", netip.AddrPortFrom(to, bulkPort).String())
	if err != nil {
		return nil, err
	}
	defer c.Close()
	c.SetDeadline(time.Now().Add(5 * time.Second))
	if _, err := c.Write([]byte{cmd}); err != nil {
		return nil, err
	}
	answer := make([]byte, n)
	_, err = io.ReadFull(c, answer)
	return answer, err
}

// answering returns the host whose server answers the client.
func (w *testbed) answering() *host {
	if w.answers == atEntry {
		return w.entry
	}
	return w.server
}

// limit bounds what leaves the client and the server to a rate in bytes a second, as
// a link would, and returns how to undo it.
func (w *testbed) limit(rate uint64) (undo func() error, err error) {
	var undos []func() error
	undo = func() error {
		var errs []error
		for _, u := range undos {
			errs = append(errs, u())
		}
		return errors.Join(errs...)
	}
	for _, h := range []*host{w.client, w.answering()} {
		link, err := h.Netlink().LinkByName("eth0")
		if err != nil {
			return undo, errors.Join(err, undo())
		}
		q := &netlink.Tbf{
			QdiscAttrs: netlink.QdiscAttrs{LinkIndex: link.Attrs().Index, Handle: netlink.MakeHandle(1, 0), Parent: netlink.HANDLE_ROOT},
			Rate:       rate,
			Buffer:     netlink.Xmittime(rate, tbfBurst),
			Limit:      tbfLimit,
		}
		if err := h.Netlink().QdiscAdd(q); err != nil {
			return undo, errors.Join(fmt.Errorf("tbf: %w", err), undo())
		}
		undos = append(undos, func() error { return h.Netlink().QdiscDel(q) })
	}
	return undo, nil
}

const (
	// tbfBurst lets a super-frame pass whole, in bytes.
	tbfBurst = 128 << 10
	// tbfLimit is the queue before the link, in bytes: 8 ms at 1 Gbit/s.
	tbfLimit = 1 << 20
)

// close ends all processes, the forwarder's first so that routers undo their wiring,
// and removes all that was made.
func (w *testbed) close() error {
	var errs []error
	for _, c := range append(w.forwarder, w.others...) {
		errs = append(errs, c.stop())
	}
	if w.lab != nil {
		errs = append(errs, w.lab.Close())
	}
	for _, h := range []*host{w.entry, w.server} {
		if h != nil && h.cgroup != "" {
			errs = append(errs, os.Remove(h.cgroup))
		}
	}
	return errors.Join(append(errs, os.RemoveAll(w.dir))...)
}
