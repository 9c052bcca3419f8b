package main

import (
	"errors"
	"fmt"
	"net/netip"
	"os/exec"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/launch"
)

// A forwarder is what takes the client's connections to the server.
type forwarder struct {
	name string
	// needs is a program that must be installed, or "".
	needs string
	// setUp starts it. It may change the testbed's target and serving host.
	setUp func(*testbed) error
	noUDP bool
	// pairsOnly keeps it out of the main table: it only takes part in comparisons.
	pairsOnly bool
	// routed puts a gateway in front of the server.
	routed bool
	// maxConnections is the limit of its routers' TCP service, or 0.
	maxConnections int
	// program is another build of this program that runs its routers.
	program string
	// userspace is set if its routers have the datapath in user space. It then is in a separate table.
	userspace *userspaceRouter
}

// The names of forwarders.
const (
	direct     = "none"
	oneHop     = "one more hop"
	nftables   = "nftables DNAT"
	haproxy    = "HAProxy"
	caromL2    = "carom, L2"
	caromLocal = "carom, local"

	haproxySplicing = "HAProxy, splicing"

	// Here the server is behind a gateway.
	directRouted = "none, routed"
	caromTunnel  = "carom, tunnel"
	// Here the network drops packets whose source address is not their sender's.
	caromTunnelAndBack = "carom, tunnel and back"
)

// forwarders are the forwarders that the lab compares, in the order of the table.
var forwarders = slices.Concat([]forwarder{
	{name: direct, setUp: setUpDirect},
	{name: oneHop, setUp: setUpOneHop},
	{name: nftables, needs: "nft", setUp: setUpDNAT},
	{name: haproxy, needs: "haproxy", setUp: setUpHAProxy(""), noUDP: true},
	{name: haproxySplicing, needs: "haproxy", setUp: setUpHAProxy(spliceOptions), noUDP: true},
	{name: caromL2, setUp: setUpRedirect},
	{name: caromLocal, setUp: setUpLocal},
	{name: directRouted, setUp: setUpDirect, routed: true, pairsOnly: true},
	{name: caromTunnel, setUp: setUpRedirect, routed: true, pairsOnly: true},
	{name: caromTunnelAndBack, setUp: setUpTunnelAndBack, pairsOnly: true},
}, userspaceForwarders(), limitedForwarders())

func checkInstalled(program string) error {
	if _, err := exec.LookPath(program); err != nil {
		return errors.New(program + " is not installed")
	}
	return nil
}

func setUpDirect(w *testbed) error {
	w.target = w.server.Addr4()
	return nil
}

// setUpOneHop makes the entry host an ordinary router for the client's packets, and the server replies
// directly. These are the paths of a redirected connection, without any balancer.
func setUpOneHop(w *testbed) error {
	w.target = w.server.Addr4()
	return w.routeThroughEntry(w.client, w.server)
}

// routeThroughEntry routes the packets from one host to another through the entry host.
func (w *testbed) routeThroughEntry(from, to *lab.Host) error {
	err := from.AddRoute(netip.PrefixFrom(to.Addr4(), to.Addr4().BitLen()), w.entry.Addr4())
	return errors.Join(err, w.entry.SetSysctl("net.ipv4.ip_forward", "1"))
}

func setUpDNAT(w *testbed) error {
	if err := w.routeThroughEntry(w.server, w.client); err != nil {
		return err
	}
	rules := fmt.Sprintf(`table ip bench {
	chain prerouting {
		type nat hook prerouting priority dstnat;
		ip daddr %[1]v tcp dport %[2]d-%[3]d dnat to %[5]v
		ip daddr %[1]v udp dport %[4]d dnat to %[5]v
	}
}`, w.entry.Addr4(), httpPort, bulkPort, udpPort, w.server.Addr4())
	cmd := exec.Command("nft", "-f", "-")
	cmd.Stdin = strings.NewReader(rules)
	_, err := w.entry.Run(cmd)
	return err
}

// spliceOptions make HAProxy splice. By default it copies, and its option splice-auto gains much less.
const spliceOptions = "option splice-request\noption splice-response"

const haproxyConfig = `global
	maxconn 8000
	maxpipes 500
defaults
	mode tcp
	timeout connect 5s
	timeout client 1h
	timeout server 1h
listen requests
	bind :%[1]d
	server s %[3]v:%[1]d
listen transfers
	bind :%[2]d
	server s %[3]v:%[2]d
	%[4]s
`

// setUpHAProxy returns a function that starts HAProxy. The options apply to the port of the transfers.
func setUpHAProxy(options string) func(*testbed) error {
	return func(w *testbed) error {
		proxy, err := w.StartHAProxy(w.entry, fmt.Sprintf(haproxyConfig, httpPort, bulkPort, w.server.Addr4(), options))
		w.processes = []*launch.Child{proxy}
		return err
	}
}

func (f *forwarder) isHAProxy() bool { return f.needs == "haproxy" }

// setUpRedirect starts two routers. The entry host redirects all connections to the server's host.
func setUpRedirect(w *testbed) error {
	w.processes = w.Routers
	return w.StartRouters(func(i int) launch.Role {
		return &nodeRole{
			ID: w.Hosts[i].Name(), Addr: w.Hosts[i].Addr4(), Peers: reportAddrs(w.Hosts), Userspace: w.userspace,
			RedirectAll: i == 0, AwaitPeers: i == 0 && w.userspace != nil, MaxConnections: w.maxConnections,
		}
	})
}

// setUpTunnelAndBack is setUpRedirect on a network that lets the server send only from its own addresses.
func setUpTunnelAndBack(w *testbed) error {
	return errors.Join(w.DropSpoofed(w.server), setUpRedirect(w))
}

// setUpLocal starts a router on the entry host, which serves all connections itself.
func setUpLocal(w *testbed) error {
	w.serving, w.processes = w.entry, w.Routers[:1]
	if _, err := w.Start(w.entry, &serverRole{Name: w.servingName()}); err != nil {
		return err
	}
	r := &nodeRole{ID: w.entry.Name(), Addr: w.entry.Addr4(), Peers: reportAddrs(w.Hosts)[:1], Userspace: w.userspace, MaxConnections: w.maxConnections}
	if err := w.StartRouter(0, r); err != nil {
		return err
	}
	return w.AwaitReady(w.processes...)
}
