package endtoend

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// In these situations handshakes are not what they seem, or strangers use up what the hosts need.
var attackSituations = []situation{
	{name: "malicious", warns: []string{logtest.Redispatches}, noNAT: true, arrange: admitAttacker, play: fakePeerFailures},
	{name: "page-flood", hosts: 2, heavy: true, services: webRoundRobin, play: floodPage},
	{name: "control-port-flood", hosts: 2, heavy: true, services: webRoundRobin, play: floodPeerPorts(6080)},
	{
		name: "gossip-port-flood-ipv6", warns: []string{"report-refused"}, hosts: 2, heavy: true, services: webRoundRobin,
		arrange: gossipOverIPv6, play: floodPeerPorts(6080, 6082),
	},
	{name: "forged", noNAT: true, services: webRoundRobin, play: forgeHandshakes},
	{
		// Each SYN has a request, which servers take without a cookie. No SYN-ACK leaves h2.
		name: "fast-open", manual: true, warns: []string{logtest.Redispatches}, services: webRoundRobin,
		arrange: func(s *site) {
			s.shellOnAll("echo $((0x603)) >/proc/sys/net/ipv4/tcp_fastopen")
			s.client.shell("echo 5 >/proc/sys/net/ipv4/tcp_fastopen")
			s.host(2).shell("nft 'table ip synack { chain out { type filter hook output priority filter; tcp sport 80 tcp flags syn counter drop; }; }'")
			s.omitServers()
		},
		play: runRequestsOnce,
	},
}

// A hostStatus is what a router's status says about the hosts that it chooses among.
type hostStatus struct {
	ID    string
	Paths map[string][]struct {
		Mode string
		MTU  int `json:"mtu_bytes"`
	}
	Exclusions []struct {
		Host   string
		Reason eligibility.Reason
	}
}

func (h *host) readStatus() hostStatus {
	h.t.Helper()
	out := h.mustCarom("status", "--json")
	var cluster struct{ Hosts []hostStatus }
	require.NoError(h.t, json.Unmarshal([]byte(out), &cluster), out)
	i := slices.IndexFunc(cluster.Hosts, func(v hostStatus) bool { return v.ID == h.Name() })
	require.GreaterOrEqual(h.t, i, 0, out)
	return cluster.Hosts[i]
}

// listExcluded returns the hosts that get no connections for one of the reasons.
func (v hostStatus) listExcluded(reasons ...eligibility.Reason) (hosts []string) {
	for _, x := range v.Exclusions {
		if slices.Contains(reasons, x.Reason) {
			hosts = append(hosts, x.Host)
		}
	}
	slices.Sort(hosts)
	return slices.Compact(hosts)
}

// evaluationTime is more than a router takes to evaluate the handshakes that it has seen. It is a wait for
// something that must not happen, so a busy machine fails no test by it.
const evaluationTime = time.Second

// forgeHandshakes sends blind SYNs, FINs and resets on the ports of open connections, and then handshakes from addresses
// that do not exist. Nothing may break, and no peer may be ejected.
func forgeHandshakes(s *site) {
	h1 := s.host(1)
	holdConnections(s)
	dice := rand.New(rand.NewPCG(1, 2))
	var blind, spoofed [][]byte
	segment := func(from netip.AddrPort, flags dprtest.Flags, seq uint32) []byte {
		return dprtest.TCP(from, netip.AddrPortFrom(h1.frontend, 80), dprtest.Options{Flags: flags, Seq: seq, Ack: dice.Uint32()})
	}
	for _, first := range []dprtest.Flags{dprtest.SYN, dprtest.FIN | dprtest.ACK, dprtest.RST} {
		for i, c := range s.held {
			from, _ := c.ends()
			seq := s.guessWrongly(c, dice)
			blind = append(blind, segment(from, first, seq))
			blind = append(blind, slices.Repeat([][]byte{segment(from, dprtest.SYN, seq)}, 3)...)
			if i%2 == 0 {
				blind = append(blind, segment(from, dprtest.ACK, seq+1))
			}
		}
	}
	for i := range 400 {
		seq := dice.Uint32()
		spoofed = append(spoofed, slices.Repeat([][]byte{segment(forgeSource(i), dprtest.SYN, seq)}, 3)...)
		if i >= 200 {
			spoofed = append(spoofed, segment(forgeSource(i), dprtest.ACK, seq+1))
		}
	}
	for _, packets := range [][][]byte{blind, spoofed} {
		for burst := range slices.Chunk(packets, 7) { // they take longer than the failures for an ejection must
			require.NoError(s.t, s.nat.Send(burst...))
			time.Sleep(10 * time.Millisecond)
		}
	}
	if !s.control {
		time.Sleep(evaluationTime)
		v := h1.readStatus()
		require.Empty(s.t, v.listExcluded(eligibility.NoHandshake, eligibility.NoCompletion, eligibility.NoReplies, eligibility.TooQuick))
		for _, peer := range []string{"h2", "h3"} {
			require.Equal(s.t, "link", v.Paths[peer][0].Mode, peer)
		}
		require.NotZero(s.t, h1.readMetric("carom_connections_relayed_total"), "the repeats have reached the engine")
	}
	s.exchangeOnAll()
	s.dialMany(h1, 12, s.hold)
}

// attackers are the addresses of a malicious client on the machine nat.
var attackers = netip.MustParsePrefix("203.0.113.128/25")

// admitAttacker gives the machine nat the addresses of attackers. Its own stack sends no resets from them.
func admitAttacker(s *site) {
	s.configureAll("services", "[{name: web, port: 80, policy: random}]")
	s.nat.shell(fmt.Sprintf("ip route add local %v dev lo", attackers))
	s.nat.shell(fmt.Sprintf("nft 'table ip attack { chain out { type filter hook output priority filter; ip saddr %v tcp window 0 drop; }; }'", attackers))
}

// fakePeerFailures lets a real client make the peers look bad while the cluster is idle, and go on with that. They must
// still serve a third of an honest client's connections.
func fakePeerFailures(s *site) {
	h1 := s.host(1)
	listEjected := func() []string { return h1.readStatus().listExcluded(eligibility.NoHandshake) }
	s.awaitRedirect(h1)
	stop := s.attack(h1)
	if s.control {
		s.dialMany(h1, 30, (*connection).Close)
		stop()
		return
	}
	await(s.t, "the attacker has changed the paths", func() (string, bool) {
		v := h1.readStatus()
		require.Empty(s.t, v.listExcluded(eligibility.NoHandshake), "the peers have replied to it")
		return fmt.Sprint(v), v.Paths["h2"][0].Mode != "link" && v.Paths["h3"][0].Mode != "link"
	})
	s.requireShareOfPeers(h1)

	// That only the peers drop its packets is the strongest evidence that a client can make.
	for _, h := range s.hosts[1:] {
		h.shell(fmt.Sprintf("nft 'table ip ban { chain in { type filter hook input priority filter; ip saddr %v drop; }; }'", attackers))
	}
	await(s.t, "the attacker has ejected the peers", func() (string, bool) {
		ejected := listEjected()
		return fmt.Sprint(ejected), len(ejected) == 2
	})
	s.requireShareOfPeers(h1)
	stop()
}

// requireShareOfPeers dials a host 90 times, and requires that peers have served a third. Chance decides when an ejected
// peer is tried, so a shortfall may be made up for by twice as many connections.
func (s *site) requireShareOfPeers(to *host) {
	s.t.Helper()
	slowly := func(c *connection) error {
		time.Sleep(30 * time.Millisecond) // the attacker has time for new evidence
		return c.Close()
	}
	for all, redirected := 90, s.countRedirects(to, 90, slowly); 3*redirected < all; all += 90 {
		require.Less(s.t, all, 270, "peers have served only %d of them", redirected)
		redirected += s.countRedirects(to, 90, slowly)
	}
}

// attack makes handshakes with a host until stop is called. It retransmits each SYN at once, as if no reply had come, and
// ignores the first reply. Then it completes the handshake with whoever replies, and has the server end the connection.
func (s *site) attack(to *host) (stop func()) {
	replies := s.nat.ListenPacketForTest(s.t, "ip4:tcp", "0.0.0.0")
	ctx, cancel := context.WithCancel(s.t.Context())
	frontend := netip.AddrPortFrom(to.frontend, 80)
	sourceOf := func(port uint16) netip.AddrPort {
		a := attackers.Addr().As4()
		a[3] += byte(port % 120)
		return netip.AddrPortFrom(netip.AddrFrom4(a), port)
	}
	var running sync.WaitGroup
	var errs [2]error
	running.Go(func() {
		dice := rand.New(rand.NewPCG(1, 2))
		for port := uint16(10_000); ctx.Err() == nil && errs[0] == nil; port++ {
			syn := dprtest.Options{Flags: dprtest.SYN, Seq: dice.Uint32()}
			for range 2 {
				errs[0] = errors.Join(errs[0], s.nat.Send(dprtest.TCP(sourceOf(port), frontend, syn)))
				time.Sleep(10 * time.Millisecond)
			}
		}
	})
	running.Go(func() {
		seen, b := map[uint16]bool{}, make([]byte, 1500)
		for errs[1] == nil {
			if _, _, err := replies.ReadFrom(b); err != nil {
				return
			}
			h := header.TCP(b)
			port := h.DstPort()
			reply := func(o dprtest.Options) { errs[1] = s.nat.Send(dprtest.TCP(sourceOf(port), frontend, o)) }
			switch {
			case h.Flags() == header.SYN|header.ACK && seen[port]:
				reply(dprtest.Options{Flags: dprtest.ACK, Seq: h.Ack(), Ack: h.Seq() + 1, Payload: []byte{quit}})
			case h.Flags()&header.FIN != 0:
				reply(dprtest.Options{Flags: dprtest.RST, Seq: h.Ack()})
			}
			seen[port] = true
		}
	})
	end := sync.OnceFunc(func() {
		cancel()
		replies.Close()
		running.Wait()
	})
	s.t.Cleanup(end)
	return func() {
		end()
		require.NoError(s.t, errors.Join(errs[:]...))
	}
}

// runRequestsOnce sends requests by TCP Fast Open (RFC 7413). Each must get a reply, and must have run at one server.
func runRequestsOnce(s *site) {
	const length = 4
	h1, h2 := s.host(1), s.host(2)
	var mu sync.Mutex
	runs := map[string]int{}
	for _, h := range s.hosts {
		h.serveWith(func(c net.Conn) {
			request := make([]byte, length)
			if _, err := io.ReadFull(c, request); err == nil {
				mu.Lock()
				runs[string(request)]++
				mu.Unlock()
				_, _ = io.WriteString(c, greeting(h.Name(), c.RemoteAddr().String()))
			}
		})
	}
	s.startRouters()
	dialer := net.Dialer{Control: lab.EnableOption(unix.SOL_TCP, unix.TCP_FASTOPEN_CONNECT)}
	want := map[string]int{}
	await(s.t, "SYNs with data have gone to all hosts", func() (string, bool) {
		const n = 12
		first, servers := len(want), make([]string, n)
		name := func(i int) string { return fmt.Sprintf("%0*d", length, first+i) }
		require.NoError(s.t, lab.InParallel(n, func(i int) error {
			conn, err := s.client.DialWith(s.t.Context(), &dialer, "tcp", netip.AddrPortFrom(h1.frontend, 80).String())
			if err != nil {
				return err
			}
			defer conn.Close()
			c := connection{Conn: conn}
			err = c.readGreeting(name(i))
			servers[i] = c.server
			return err
		}))
		for i := range n {
			want[name(i)] = 1
		}
		hasReplied := !strings.Contains(h2.shell("nft list table ip synack"), "packets 0 ")
		return fmt.Sprint(servers), s.control || hasReplied && slices.Contains(servers, "h3")
	})
	require.Regexp(s.t, `TCPFastOpenPassive +[1-9]`, h1.shell("nstat -asz"), "SYNs have had data")
	mu.Lock()
	defer mu.Unlock()
	require.Equal(s.t, want, runs)
}
