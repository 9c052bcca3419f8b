package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// This file measures bandwidth. The links are slow, so that they are the limit, and the processors are not.

const (
	linkRate       = 20_000_000 / 8           // in bytes a second
	linkPayload    = linkRate * 1448.0 / 1514 // what a full link carries besides the headers of Ethernet, IPv4 and TCP
	fileSize       = 250_000
	clientsPerHost = 8
	largestFarm    = 8 // hosts

	// linkOverload is how long the clients first dial a port that nothing balances. That fills the dialled links, so the
	// routers' probes get lost. Routers that balance from the start may never see a full link, which flatters them.
	linkOverload = 5 * time.Second
	// linkWarmUp is how long the clients then dial the balanced port before their bytes count.
	linkWarmUp = 3 * time.Second
)

var (
	embeddedWithBPF = setup{name: "embedded, BPF", start: startCarom}
	bareEngine      = setup{name: "bare engine", start: startBareEngines, example: "router", userspace: true}

	// linkSetups are carom's columns. Most rows have only the first, since all combinations would take too long.
	linkSetups = []setup{commandWithBPF, commandInUserspace, embeddedWithBPF, bareEngine}
)

// linkWorkloads returns the table's rows.
func linkWorkloads() (rows []workload) {
	even := func(n int) clients { return slices.Repeat(clients{1}, n) }
	half := func(n int) clients { return append(clients{n - 1}, even(n-1)...) }
	one := func(n int) clients { return append(clients{1}, make(clients, n-1)...) }
	add := func(w workload, dns func(int) clients, sizes ...int) {
		for _, n := range sizes {
			row := w
			row.name = fmt.Sprintf("%s, %d hosts", w.name, n)
			row.clients = dns(n)
			row.size = fileSize
			row.linkRate = linkRate
			rows = append(rows, row)
		}
	}
	first := linkSetups[:1]
	add(workload{name: "LAN, even DNS", setups: first}, even, 2, 4, 8)
	add(workload{name: "LAN, half dial one host", setups: first}, half, 4, 8) // Of two hosts, that is even.
	add(workload{name: "LAN, all dial one host", setups: linkSetups[:2]}, one, 2, 4)
	add(workload{name: "LAN, all dial one host", setups: linkSetups}, one, 8)
	add(workload{name: "cloud, even DNS", cloud: true, setups: first}, even, 2, 4, 8)
	add(workload{name: "cloud, all dial one host", cloud: true, setups: first}, one, 2, 4, 8)
	add(workload{name: "uploads, LAN, even DNS", upload: true, setups: first}, even, 8)
	add(workload{name: "uploads, LAN, all dial one host", upload: true, setups: first}, one, 8)
	return rows
}

// A linkCell is a workload with one setup, and the links that it has filled in each round.
type linkCell struct {
	load   *workload
	setup  setup
	filled samples
	busy   float64 // the largest share of the machine's processor time that was in use in a round
}

// sameAs reports whether two cells would measure the same, so that one can stand for both. A source filter matters only
// to carom, and DNS does not matter to HAProxy.
func (c *linkCell) sameAs(other *linkCell) bool {
	if c.setup.name != other.setup.name || c.load.upload != other.load.upload {
		return false
	}
	switch c.setup.name {
	case haproxy:
		return len(c.load.clients) == len(other.load.clients)
	case dnsAlone.name:
		return slices.Equal(c.load.clients, other.load.clients)
	}
	return c.load == other.load
}

// cost returns about how much processor time the cell takes, in units of a host without a router.
func (c *linkCell) cost() int {
	hosts := len(c.load.clients)
	switch {
	case c.setup.name == dnsAlone.name, c.setup.name == haproxy:
		return hosts
	case c.setup.userspace:
		return 3 * hosts
	}
	return 2 * hosts
}

// runLinks measures how many of their links the hosts fill.
func runLinks(ctx context.Context, o *options) (*report, error) {
	o.seconds = cmp.Or(o.seconds, 10)
	o.parallel = cmp.Or(max(o.parallel, 0), 3)
	if err := errors.Join(lab.Available(), checkInstalled("haproxy")); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "carom-bench")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	rows, err := selectWorkloads(ctx, o, dir, linkWorkloads(), linkSetups)
	if err != nil {
		return nil, err
	}
	r := newReport("links")
	r.Notes = []string{
		fmt.Sprintf("Each host's link carries %d Mbit/s each way, as does HAProxy's. For each host, %d clients transfer files of %d kB, with a connection for each.",
			linkRate*8/1_000_000, clientsPerHost, fileSize/1000),
		fmt.Sprintf("Figures are medians of %d rounds, every other one in reverse order. Each measurement has new hosts, and takes %v s, after %v s without balancing and %v s with it.",
			o.rounds, o.seconds, linkOverload.Seconds(), linkWarmUp.Seconds()),
	}

	var cells []*linkCell
	for i := range rows {
		for _, s := range rows[i].contestants("") {
			if c := (&linkCell{load: &rows[i], setup: s}); !slices.ContainsFunc(cells, c.sameAs) {
				cells = append(cells, c)
			}
		}
	}
	batches := batchCells(cells, o.parallel*largestFarm)
	for round := range o.rounds {
		logProgress("round %d", round+1)
		for _, batch := range batches {
			if err := measureLinks(ctx, batch, toDuration(o.seconds)); err != nil {
				r.Failures = append(r.Failures, err.Error())
			}
			if ctx.Err() != nil {
				return nil, ctx.Err()
			}
		}
		slices.Reverse(batches)
	}
	busiest := slices.MaxFunc(cells, func(a, b *linkCell) int { return cmp.Compare(a.busy, b.busy) })
	r.Notes = append(r.Notes, fmt.Sprintf("The processors were at most %.0f %% busy. Near 100 %%, they would be the limit, and not the links.", 100*busiest.busy))
	r.Tables = []*table{linkTable(rows, cells)}
	return r, nil
}

// batchCells groups the cells that run at the same time, so that a group costs at most the budget, or is one cell.
func batchCells(cells []*linkCell, budget int) (batches [][]*linkCell) {
	var room []int // by batch
	for _, c := range cells {
		i := slices.IndexFunc(room, func(free int) bool { return free >= c.cost() })
		if i < 0 {
			i = len(batches)
			batches = append(batches, nil)
			room = append(room, budget)
		}
		batches[i] = append(batches[i], c)
		room[i] -= c.cost()
	}
	return batches
}

func linkTable(rows []workload, cells []*linkCell) *table {
	t := newTable("links filled", nil, nil)
	columns := append([]setup{dnsAlone, behindHAProxy}, linkSetups...)
	for _, s := range columns {
		t.Columns = append(t.Columns, s.name)
	}
	for i := range rows {
		filled := make([]samples, len(columns))
		for column, s := range columns {
			if at := slices.IndexFunc(cells, (&linkCell{load: &rows[i], setup: s}).sameAs); at >= 0 {
				filled[column] = cells[at].filled
			}
		}
		t.addRow(rows[i].name, filled...)
	}
	return t
}

// measureLinks measures cells at the same time, each on a new farm. No farm starts or stops meanwhile, since that takes
// much processor time.
func measureLinks(ctx context.Context, cells []*linkCell, length time.Duration) (err error) {
	farms := make([]*farm, len(cells))
	each := func(do func(i int) error) error {
		return lab.InParallel(len(cells), func(i int) error {
			if err := do(i); err != nil {
				return fmt.Errorf("%s: %s: %w", cells[i].load.name, cells[i].setup.name, err)
			}
			return nil
		})
	}
	defer func() { err = errors.Join(err, closeFarms(farms)) }()
	if err := each(func(i int) (err error) {
		farms[i], err = newFarm(ctx, cells[i].load, cells[i].setup)
		return err
	}); err != nil {
		return err
	}
	return each(func(i int) error {
		filled, busy, err := farms[i].fillLinks(length)
		if err != nil {
			return err
		}
		logProgress("%s: %s: %.2f links, processors %.0f %% busy", cells[i].load.name, cells[i].setup.name, filled, 100*busy)
		cells[i].busy = max(cells[i].busy, busy)
		cells[i].filled = append(cells[i].filled, filled)
		return nil
	})
}

// fillLinks runs the clients, and returns how many links their payload has filled after the warm-up, and how busy the
// machine was. A failed transfer ends the measurement.
func (f *farm) fillLinks(length time.Duration) (filled, busy float64, err error) {
	ctx, fail := context.WithCancelCause(f.Context())
	defer fail(nil)
	overload, endOverload := context.WithCancel(ctx)
	f.startClients(overload, fail, func(i int) netip.AddrPort { return netip.AddrPortFrom(f.Hosts[i].Addr4(), directPort) })
	cadence.Sleep(ctx, linkOverload)
	endOverload()
	f.startClients(ctx, fail, func(i int) netip.AddrPort { return netip.AddrPortFrom(f.targets[i], httpPort) })
	cadence.Sleep(ctx, linkWarmUp)

	f.delivered.Store(0)
	began := time.Now()
	cpuBefore, errBefore := machineCPU()
	cadence.Sleep(ctx, length)
	cpuAfter, errAfter := machineCPU()
	seconds := time.Since(began).Seconds()
	filled = float64(f.delivered.Load()) / seconds / linkPayload
	busy = (cpuAfter - cpuBefore) / seconds / float64(runtime.NumCPU())
	return filled, busy, errors.Join(context.Cause(ctx), errBefore, errAfter, f.Check())
}

// startClients transfers files until ctx ends. A client draws a host for each transfer, as if it asked DNS again, and
// dials that host's target.
func (f *farm) startClients(ctx context.Context, fail func(error), target func(host int) netip.AddrPort) {
	var targets []netip.AddrPort // each as often as DNS prefers it
	for i, share := range f.load.clients {
		targets = append(targets, slices.Repeat([]netip.AddrPort{target(i)}, share)...)
	}
	for range clientsPerHost * len(f.Hosts) {
		go func() {
			for ctx.Err() == nil {
				if err := f.transferFile(ctx, targets[rand.N(len(targets))]); err != nil && ctx.Err() == nil {
					fail(err)
				}
			}
		}()
	}
}

var (
	downloadRequest = []byte("GET /0/0 HTTP/1.1\r\nHost: carom\r\n" + closeHeader + "\r\n\r\n")
	uploadedFile    = make([]byte, fileSize)

	// lazyDialer's connections wake their reader only for 32 kB. A wake-up for each packet would saturate the processors.
	lazyDialer = &net.Dialer{Control: func(_, _ string, c syscall.RawConn) (err error) {
		controlErr := c.Control(func(fd uintptr) {
			err = syscall.SetsockoptInt(int(fd), syscall.SOL_SOCKET, syscall.SO_RCVLOWAT, 32<<10)
		})
		return errors.Join(controlErr, err)
	}}
)

// transferFile downloads or uploads a file.
func (f *farm) transferFile(ctx context.Context, to netip.AddrPort) error {
	conn, err := f.client.DialWith(ctx, lazyDialer, "tcp", to.String())
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	request := downloadRequest
	if f.load.upload {
		request = uploadedFile
	}
	if _, err := conn.Write(request); err != nil {
		return err
	}
	_, err = io.Copy(&f.delivered, conn)
	return err
}

func (f *farm) receiveUpload(c net.Conn) {
	if _, err := io.CopyN(&f.delivered, c, fileSize); err == nil {
		c.Write(lastResponse("ok"))
	}
}

// A byteCounter counts what is written to it.
type byteCounter struct{ atomic.Int64 }

func (c *byteCounter) Write(b []byte) (int, error) {
	c.Add(int64(len(b)))
	return len(b), nil
}

// startBareEngines runs examples/router on each host. That program has no status to wait for, so the routers find each
// other during linkOverload.
func startBareEngines(f *farm) (err error) {
	var peers []string
	for _, h := range f.Hosts {
		peers = append(peers, h.Addr4().String())
	}
	for i, h := range f.Hosts {
		cmd := exec.Command(f.program, strings.Join(peers, ","), peers[i])
		cmd.Env = append(os.Environ(), "CAROM_KEY="+clusterKey)
		if f.Routers[i], err = f.SpawnCommand(h, cmd); err != nil {
			return err
		}
	}
	return nil
}
