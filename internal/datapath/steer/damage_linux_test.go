package steer

import (
	"context"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/nftables"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/flow/expiry"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/linux/nft"
	"github.com/carom-dpr/carom/internal/linux/nlconn"
)

// addFirewall is another program, whose firewall admits everything.
func (r *testbed) addFirewall(t *testing.T) {
	r.changeTables(t, func(t *table) {
		t.Create()
		t.AddHook("input", unix.NF_INET_LOCAL_IN, 0)
		t.ReplaceSet("banned", nftables.TypeMark, 0, [][]byte{nft.Element(make([]byte, 4))})
	}, "filter")
}

func (r *testbed) attachGate(t *testing.T, cfg GateConfig) (g *Gate) {
	require.NoError(t, r.server.Do(func() (err error) {
		g, err = OpenGate(cfg)
		return err
	}))
	t.Cleanup(func() { require.NoError(t, g.Close()) })
	require.NoError(t, g.Attach())
	return g
}

// A subscriber makes every program's transactions take kernel memory, in all network namespaces.
func TestNothingSubscribesToNetfilter(t *testing.T) {
	t.Parallel()
	r := newTestbed(t, Config{})
	r.addFirewall(t)
	r.attachGate(t, GateConfig{})
	countSubscribers := func() (n int) {
		var list []byte
		require.NoError(t, r.server.Do(func() (err error) {
			list, err = os.ReadFile(procNet + "netlink")
			return err
		}))
		const netfilter = "12" // NETLINK_NETFILTER
		for line := range strings.Lines(string(list)) {
			if columns := strings.Fields(line); columns[1] == netfilter && columns[3] != "00000000" {
				n++
			}
		}
		return n
	}
	require.Zero(t, countSubscribers())

	require.NoError(t, r.server.Do(func() error {
		control, err := nlconn.Listen(unix.NETLINK_NETFILTER)
		if err != nil {
			return err
		}
		t.Cleanup(control.Close)
		return control.Join(unix.NFNLGRP_ACCT_QUOTA)
	}))
	require.Equal(t, 1, countSubscribers())
}

func TestDamageIsToldFromOtherChanges(t *testing.T) {
	t.Parallel()
	r := newTestbed(t, Config{})
	r.mu.Lock() // This test takes the place of Run.
	defer r.mu.Unlock()
	requireDamage := func(want bool, name string) {
		isDamaged, err := r.isDamaged()
		require.NoError(t, err, name)
		require.Equal(t, want, isDamaged, name)
	}

	flow := Tuple{dpr.TCP, at(v4.client, 1), at(v4.own, 80)}
	require.True(t, r.Add(flow, 1))
	r.send(t, r.client, r.tcp(flow.Src, flow.Dst, ack))
	require.NotZero(t, ipv4.readCounter(r.nft, chainCounted))
	requireDamage(false, "traffic")
	r.addFirewall(t)
	requireDamage(false, "another table")
	require.NoError(t, r.writeTables(keepSets))
	requireDamage(false, "the router's own change")
	require.False(t, r.rules.lacksFlows)

	for name, damage := range map[string]func(*table){
		"a new rule":  func(t *table) { t.AddRule("own", nft.Accept) },
		"a new chain": func(t *table) { t.AddHook("input", unix.NF_INET_LOCAL_IN, 0) },
		"a policy":    func(t *table) { t.AddChain("output", nft.Uint32Attr(unix.NFTA_CHAIN_POLICY, 0)) },
		"dormant": func(t *table) {
			t.Queue(unix.NFT_MSG_NEWTABLE, 0, nft.Uint32Attr(unix.NFTA_TABLE_FLAGS, unix.NFT_TABLE_F_DORMANT))
		},
		"flows": func(t *table) { t.FlushSet(setFlows) },
		"a replaced rule": func(t *table) {
			t.Queue(unix.NFT_MSG_DELRULE, 0, nlconn.String(unix.NFTA_RULE_CHAIN, chainCounted))
			t.AddRule(chainCounted, nft.Drop)
		},
	} {
		r.changeTables(t, damage, tableName)
		requireDamage(true, name)
		r.rules.lacksFlows = false
		require.NoError(t, r.writeTables(keepSets), name)
		require.True(t, r.rules.lacksFlows, "new rules have hidden %s", name)
		requireDamage(false, name)
	}
}

// "nft --check" has the kernel prepare a transaction, which usually begins with "flush ruleset", and roll it back.
func TestCheckedFlushIsNoDamage(t *testing.T) {
	t.Parallel()
	r := newTestbed(t, Config{})
	r.mu.Lock() // This test takes the place of Run.
	defer r.mu.Unlock()
	var x nft.Transaction
	ipv4.table(&x, tableName).Remove()
	var banned [][]byte
	for i := range uint32(2000) {
		banned = append(banned, nft.Element(big.AppendUint32(nil, i)))
	}
	firewall := ipv4.table(&x, "filter")
	firewall.Create()
	firewall.ReplaceSet("banned", ipv4.addrType, 0, banned)

	for range 5 {
		checked := make(chan error, 1)
		go func() { checked <- r.server.Do(func() error { return withNftables(x.DryRun) }) }()
		for len(checked) == 0 {
			isDamaged, err := r.isDamaged()
			require.NoError(t, err)
			require.False(t, isDamaged)
		}
		require.NoError(t, <-checked)
	}
}

// Without the table, this host's server would take a question for a client.
func TestGateAsksNothingWithoutItsTable(t *testing.T) {
	t.Parallel()
	r := newTestbed(t, Config{})
	admitted := make(chan uint16, 10)
	sent := 0
	g := r.attachGate(t, GateConfig{Send: func(p *dpr.Packet) {
		sent++
		r.SendQuestion(p)
	}})
	g.OnAdmission(func(ticket uint16) { admitted <- ticket })
	require.Equal(t, control.Admitted, g.Judge(firstSYN(v4, 1)), "there is no firewall")

	var ticket uint16
	for _, change := range []func(*table){
		func(*table) { r.addFirewall(t) },
		(*table).Remove,
		func(t *table) { t.Queue(unix.NFT_MSG_DELRULE, 0) },
	} {
		var x nft.Transaction
		change(bothFamilies.table(&x, gateTable))
		require.NoError(t, r.server.Do(func() error { return withNftables(x.Commit) }))
		ticket++
		sent = 0
		require.Equal(t, control.Pending, g.Judge(firstSYN(v4, ticket)))
		require.Zero(t, sent)

		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { g.Run(ctx) })
		require.Eventually(t, func() bool { return len(admitted) > 0 }, timeout, tick)
		cancel()
		running.Wait()
		require.Equal(t, ticket, <-admitted)
	}
}

func TestPatrolFollowsTraffic(t *testing.T) {
	read := func(p *patrol, b []byte) { p.noteRead([]dpr.Packet{{Buf: b, Len: len(b)}}) }
	syn := dprtest.TCP(at(v4.client, datapath.FirstProbePort), at(v4.own, 80), dprtest.Options{Flags: dprtest.SYN})
	probe := append([]byte(nil), syn...)
	big.PutUint16(probe[ipv4.headerLen+tcpWindowOffset:], datapath.ProbeWindow)

	p := newPatrol()
	read(p, probe)
	require.Empty(t, p.resumed)
	require.Equal(t, maxPatrolPause, p.pause(time.Now()), "idle")

	read(p, syn)
	require.Len(t, p.resumed, 1)
	last := p.epoch.Add(time.Duration(p.lastRead.Load()))
	require.Equal(t, minPatrolPause, p.pause(last))
	require.Equal(t, 25*time.Millisecond, p.pause(last.Add(100*time.Millisecond)))

	later := last.Add(time.Minute)
	p.noteCount(1, later)
	require.Equal(t, claimedPatrolPause, p.pause(later), "the kernel carries a connection")
	later = later.Add(carriedMemory)
	p.noteCount(1, later)
	require.Equal(t, maxPatrolPause, p.pause(later), "that connection is idle")

	p.noteLease(flowstate.UDPFlow)
	p.followLeases(expiry.UDPTimeouts{New: time.Second, Flow: time.Hour})
	require.Equal(t, claimedPatrolPause, p.pause(later), "a UDP session is silent")
	require.Equal(t, maxPatrolPause, p.pause(later.Add(2*time.Hour)), "that session has expired")
}
