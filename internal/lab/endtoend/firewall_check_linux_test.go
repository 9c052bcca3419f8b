package endtoend

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/linux/nlconn"
)

// In these situations only h1 has a firewall. It admits the client, and bans the machine nat, which only routes.
var firewallCheckSituations = []situation{
	firewallCheckSituation("entry-firewall", func(s *site) { s.banStranger("input", "drop") }, func(s *site) {
		s.host(1).shell("nft list ruleset >" + s.host(1).dir + "/saved; unshare --net nft -f " + s.host(1).dir + "/saved")
	}),
	firewallCheckSituation("entry-firewall-container", func(s *site) {
		s.useContainers()
		s.banStranger("forward", "drop")
	}, nil),
	firewallCheckSituation("entry-firewall-legacy", func(s *site) {
		skip.Without(s.t, "iptables-legacy")
		s.host(1).shell("iptables-legacy -w -A INPUT -s 203.0.113.10 -j DROP; ip6tables-legacy -w -A INPUT -s 2001:db8:2::10 -j DROP")
	}, nil),
	firewallCheckSituation("entry-firewall-queue", banByProgram, nil),
	firewallCheckSituation("entry-firewall-rps", func(s *site) {
		s.banStranger("input", "drop")
		s.host(1).shell(`unshare --mount sh -ec 'mount -t sysfs none /sys
			for q in /sys/class/net/eth0/queues/rx-*; do echo $(( $(nproc) > 1 ? 3 : 1 )) >$q/rps_cpus; done'`)
	}, nil),
	{
		// h1 keeps each client, as in a dry run, but its firewall's reset looks like the refusal of a stopped server.
		name: "entry-firewall-resets", hosts: 2, noNAT: true,
		arrange: func(s *site) {
			s.configureAll("services", "[{name: web, port: 80, policy: stay}]")
			s.banStranger("input", "meta l4proto tcp reject with tcp reset")
		},
		play: func(s *site) {
			for range 5 {
				_, err := s.nat.DialContext(s.t.Context(), "tcp", "198.51.100.1:80")
				require.ErrorIs(s.t, err, unix.ECONNREFUSED)
			}
		},
	},
	{
		// The firewall comes while the routers run, and is loaded anew.
		name: "entry-firewall-comes-later", hosts: 2, noNAT: true, only: bpf, services: webAndGameOnBoth,
		play: func(s *site) {
			h1 := s.host(1)
			s.dialMany(h1, 8, s.hold)
			require.NotContains(s.t, h1.shell("nft list tables"), "carom_gate", "a host without a firewall needs no table")
			for range 2 {
				h1.shell("nft flush ruleset")
				s.banStranger("input", "drop")
				admitOnlyAtTheEntry(s)
			}
		},
	},
	{
		// h1's firewall has never opened the port, and h1 has no server.
		name: "entry-port-closed", hosts: 2, noNAT: true, needsRouters: true,
		warns: []string{"server-unhealthy"},
		arrange: func(s *site) {
			s.host(1).listen = ""
			s.host(1).shell("nft 'table ip filter { chain input { type filter hook input priority filter; iifname eth0 tcp dport 80 drop; }; }'")
		},
		manual: true,
		play: func(s *site) {
			s.launchRouters()
			await(s.t, "the doctor names the firewall", func() (string, bool) {
				s.client.requireUnreachable("198.51.100.1:80")
				out, _ := s.host(1).carom("doctor")
				return out, strings.Contains(out, "firewall has refused") && strings.Contains(out, "port 80 of service web")
			})
		},
	},
}

const webAndGameOnBoth = `[{name: web, port: 80, policy: rr, addrs: [198.51.100.@, "2001:db8:1::@"]}, ` +
	`{name: game, protocol: udp, port: 80, policy: rr, addrs: [198.51.100.@, "2001:db8:1::@"]}]`

// firewallCheckSituation plays admitOnlyAtTheEntry, and then more, which may be nil.
func firewallCheckSituation(name string, ban, more func(*site)) situation {
	return situation{
		name: name, hosts: 2, noNAT: true, services: webAndGameOnBoth, arrange: ban,
		play: func(s *site) {
			admitOnlyAtTheEntry(s)
			if more != nil {
				more(s)
			}
		},
	}
}

func (s *site) banStranger(hook, verdict string) {
	s.host(1).shell("nft 'table inet filter { chain ban { type filter hook " + hook + " priority filter; " +
		"ip saddr 203.0.113.10 " + verdict + "; ip6 saddr 2001:db8:2::10 " + verdict + "; }; }'")
}

// admitOnlyAtTheEntry requires that peers serve the client while the stranger knocks, and that nobody answers the stranger.
func admitOnlyAtTheEntry(s *site) {
	h1 := s.host(1)
	for _, h1.frontend = range h1.Addrs() {
		s.awaitRedirect(h1)
		frontend := netip.AddrPortFrom(h1.frontend, 80).String()
		var stranger sync.WaitGroup
		stranger.Go(func() { s.nat.requireUnreachable(frontend) })
		stranger.Go(func() { s.nat.requireUnanswered(frontend) })
		s.dialMany(h1, 8, s.hold)
		s.awaitUDPRedirect(h1)
		stranger.Wait()
	}
}

// requireUnanswered sends a datagram from each of many ports. None may get a reply.
func (m machine) requireUnanswered(address string) {
	require.NoError(m.t, lab.InParallel(20, func(int) error {
		c, err := m.DialContext(context.Background(), "udp", address)
		if err != nil {
			return err
		}
		defer c.Close()
		_, _ = io.WriteString(c, "hello")
		_ = c.SetReadDeadline(time.Now().Add(time.Second))
		if _, err := c.Read(make([]byte, 100)); err == nil {
			return fmt.Errorf("%s has got a reply from %s", m.Name(), address)
		}
		return nil
	}))
}

// banByProgram sends h1's new flows to an NFQUEUE, whose reader takes its time, and drops those of the stranger.
func banByProgram(s *site) {
	const (
		queuePacket, queueVerdict, queueConfig = 3 << 8, 3<<8 | 1, 3<<8 | 2
		packetHeader, verdictHeader, payload   = 1, 2, 10
		command, parameters                    = 1, 2
		drop, accept                           = 0, 1
	)
	skip.Without(s.t, "iptables")
	h1 := s.host(1)
	queue := lab.CallOn(s.t, h1, func() (*nlconn.Conn, error) { return nlconn.Dial(unix.NETLINK_NETFILTER) })
	send := func(kind uint16, attrs ...[]byte) error {
		request := nlconn.Message{Kind: kind, Body: append(make([]byte, 4), slices.Concat(attrs...)...)}
		return queue.Exchange([]nlconn.Message{request}, nlconn.Silent, func(_ int, m nlconn.Message) error { return m.Err() })
	}
	bind := nlconn.Attr(command, []byte{1, 0, 0, 0})
	copyPackets := nlconn.Attr(parameters, []byte{0, 0, 0, 64, 2})
	require.NoError(s.t, send(queueConfig, bind, copyPackets))

	file := os.NewFile(uintptr(queue.FD), "queue")
	var reader sync.WaitGroup
	s.t.Cleanup(func() {
		file.Close()
		reader.Wait()
	})
	reader.Go(func() {
		buf := make([]byte, nlconn.MaxDatagram)
		for n, err := file.Read(buf); err == nil; n, err = file.Read(buf) {
			for m := range nlconn.Messages(buf[:n]) {
				if m.Kind != queuePacket {
					continue
				}
				packet := string(nlconn.Find(m.Body[4:], payload))
				verdict := uint32(accept)
				for _, stranger := range []string{"203.0.113.10", "2001:db8:2::10"} {
					if strings.Contains(packet, string(netip.MustParseAddr(stranger).AsSlice())) {
						verdict = drop
					}
				}
				time.Sleep(time.Millisecond)
				id := nlconn.Find(m.Body[4:], packetHeader)[:4]
				answer := nlconn.Attr(verdictHeader, binary.BigEndian.AppendUint32(nil, verdict), id)
				head := binary.NativeEndian.AppendUint32(nil, uint32(unix.NLMSG_HDRLEN+4+len(answer)))
				head = binary.NativeEndian.AppendUint16(head, queueVerdict)
				head = binary.NativeEndian.AppendUint16(head, unix.NLM_F_REQUEST)
				_, _ = file.Write(slices.Concat(head, make([]byte, 8+4), answer)) // fails when the test ends
			}
		}
	})
	h1.shell(`for tables in iptables ip6tables; do
		$tables -A INPUT -i eth0 -p tcp --syn --dport 80 -j NFQUEUE; $tables -A INPUT -i eth0 -p udp --dport 80 -j NFQUEUE; done`)
}
