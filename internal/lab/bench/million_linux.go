package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/bits"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/lab/launch"
)

// The targets of -million, from a host's death.
const (
	takeoverTarget = 10 * time.Second
	resetTarget    = 90 * time.Second
)

// crowdLimit is how long a process of the crowd may take to open or check its connections.
const crowdLimit = 5 * time.Minute

// A millionRun is one run of -million.
type millionRun struct {
	*faultCluster
	report *report
	crowd  []*launch.Child
}

// runMillion opens a crowd of connections on three hosts, and restarts each router. Then the first host dies and returns.
// The hosts' tables are so large that a standby has room for the flows of two hosts.
func runMillion(ctx context.Context, o *options) (_ *report, err error) {
	connections := cmp.Or(o.connections, 1_000_000)
	maxFlows := max(1<<bits.Len(uint(connections)), 4096)
	c, err := newFaultCluster(ctx, o, &event{hosts: 3, maxFlows: maxFlows})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, c.close()) }()
	m := &millionRun{faultCluster: c, report: newReport("million")}
	m.report.Tables = []*table{newTable("", nil, []string{"result"})}
	m.report.Notes = []string{fmt.Sprintf("%d idle connections dial three hosts, which have `max_flows: %d` and `policy: rr`.", connections, maxFlows)}
	if err := inOrder(
		func() error { return m.openCrowd(connections) },
		m.restartRouters,
		m.killFirstHost,
		m.bootFirstHost,
	); err != nil { // The figures so far have taken minutes, so they are printed all the same.
		m.report.Failures = append(m.report.Failures, err.Error())
	}
	if len(m.report.Failures) > 0 {
		for i, router := range m.Routers {
			logProgress("the log of the last router on h%d:\n%s", i+1, router.Output())
		}
	}
	return m.report, ctx.Err()
}

// record adds a figure to the report.
func (m *millionRun) record(what string, value float64) {
	logProgress("%s: %s", what, formatNumber(value))
	m.report.Tables[0].addRow(what, samples{value})
}

// judge is record for a figure that has a target.
func (m *millionRun) judge(what string, value, most float64) {
	m.record(what, value)
	if value > most {
		m.report.Failures = append(m.report.Failures, fmt.Sprintf("%s: %s, but the target is at most %v", what, formatNumber(value), most))
	}
}

func (m *millionRun) openCrowd(connections int) error {
	began := time.Now()
	for opened := 0; opened < connections; opened += crowdPerProcess {
		from, err := m.addClientAddr(firstParkingNumber + opened/parkedPerAddr)
		if err != nil {
			return err
		}
		part := &crowdRole{From: from, Frontends: m.frontends, Count: min(crowdPerProcess, connections-opened), Doomed: serverName(0)}
		child, err := m.Spawn(m.client, part)
		if err != nil {
			return err
		}
		m.crowd = append(m.crowd, child)
		if err := m.Await(crowdLimit, func() error {
			if !child.LastReport(new(crowdCount)) {
				return errors.New("a part of the connections is not open yet")
			}
			return nil
		}); err != nil {
			return err
		}
		logProgress("%d connections are open", opened+part.Count)
	}
	m.record("opening them, s", time.Since(began).Seconds())
	count := m.countCrowd()
	m.record("redirected connections", float64(count.Redirected+count.Stranded))
	if count.Redirected < connections/4 || count.Stranded == 0 {
		return fmt.Errorf("only %d of %d connections were redirected, so they prove too little", count.Redirected+count.Stranded, connections)
	}
	size, err := footprint(pidsOf(m.Routers)...)
	m.record("anonymous memory and BPF maps of a router, MB", size/float64(len(m.Routers))/1e6)
	return err
}

func (m *millionRun) countCrowd() (sum crowdCount) {
	for _, child := range m.crowd {
		var part crowdCount
		child.LastReport(&part) // openCrowd has awaited its first report.
		sum.add(part)
	}
	return sum
}

func (m *millionRun) restartRouters() error {
	var slowest time.Duration
	for i := range m.Hosts {
		began := time.Now()
		if err := m.restartRouter(i, syscall.SIGTERM, m.sleepFunc(0)); err != nil {
			return err
		}
		slowest = max(slowest, time.Since(began))
		if err := m.Sleep(4 * time.Second); err != nil {
			return err
		}
	}
	m.record("slowest restart, from the stop until the router redirects to all hosts, s", slowest.Seconds())
	return nil
}

// killFirstHost leaves the host's sockets open. Closing them would keep the machine busy just when the peers act.
func (m *millionRun) killFirstHost() error {
	if err := m.SetLink(m.Hosts[0], false); err != nil {
		return err
	}
	died := time.Now()
	if err := errors.Join(m.Stop(m.Routers[0], syscall.SIGKILL), m.awaitFirstFrontend()); err != nil {
		return err
	}
	m.judge("from the death until its address serves new clients, s", time.Since(died).Seconds(), takeoverTarget.Seconds())

	count := m.countCrowd()
	for ; count.Reset < count.Stranded && time.Since(died) < 2*resetTarget; count = m.countCrowd() {
		if err := m.Sleep(pacePeriod); err != nil {
			return err
		}
	}
	m.record("connections that were redirected to the dead host", float64(count.Stranded))
	m.judge("from the death until the last of them is reset, s", time.Since(died).Seconds(), resetTarget.Seconds())
	m.judge("those that were not reset", float64(count.Stranded-count.Reset), 0)
	m.record("connections of the living servers", float64(count.Living))
	return m.checkCrowd("after the restarts and the death")
}

// awaitFirstFrontend waits until a new client of the first host's address is served. The attempts overlap, since one that has
// lost its SYN pauses for seconds.
func (m *millionRun) awaitFirstFrontend() error {
	var isServed atomic.Bool
	for deadline := time.Now().Add(resetTarget); !isServed.Load(); {
		if time.Now().After(deadline) {
			return errors.New("nobody has taken over the dead host's address")
		}
		go func() { // It ends within seconds.
			if _, err := m.callServer(m.client, m.frontends[0], cmdName, 1); err == nil {
				isServed.Store(true)
			}
		}()
		if err := m.Sleep(pacePeriod); err != nil {
			return err
		}
	}
	return nil
}

func (m *millionRun) bootFirstHost() error {
	return inOrder(
		func() error { return m.powerOff(0) },
		func() error { return m.powerOn(0) },
		func() error { return m.startHost(0) },
		func() error { return m.awaitRouter(0) },
		func() error { return m.awaitSync(0) },
		func() error { return m.checkCrowd("after its return") },
	)
}

// checkCrowd checks each connection of the living servers.
func (m *millionRun) checkCrowd(when string) error {
	want := m.countCrowd().Checks + len(m.crowd)
	for _, child := range m.crowd {
		if err := child.Signal(syscall.SIGUSR1); err != nil {
			return err
		}
	}
	var count crowdCount
	if err := m.Await(crowdLimit, func() error {
		if count = m.countCrowd(); count.Checks < want {
			return errors.New("the check of the connections has not ended")
		}
		return nil
	}); err != nil {
		return err
	}
	m.judge("those that are broken or hang "+when, float64(count.Broken+count.Hung), 0)
	return nil
}
