package main

import (
	"errors"
	"fmt"
	"slices"

	"github.com/carom-dpr/carom/dpr"
)

// A userRouter describes the routers of a world that have the datapath in user space.
type userRouter struct {
	Water bool               `json:",omitempty"` // the TUN is that of songgao/water, not of dpr/tun
	Way   dpr.ForwardingMode `json:",omitempty"` // how the entry host reaches the server; Unreached if it serves by itself
}

// name returns the name of the world.
func (u userRouter) name() string {
	tun, way := "dpr/tun", "local"
	if u.Water {
		tun = "water"
	}
	if u.Way != dpr.NoPath {
		way = u.Way.String()
	}
	return tun + ", " + way
}

// userForwarders returns a forwarder for each TUN and each way. The network leaves the routers no better way.
func userForwarders() (list []forwarder) {
	for _, water := range []bool{false, true} {
		for way, set := range []func(*testbed) error{dpr.NoPath: setLocal, dpr.L2: setAway, dpr.Tunnel: setAway, dpr.TunnelSymmetric: setBack} {
			u := userRouter{water, dpr.ForwardingMode(way)}
			list = append(list, forwarder{name: u.name(), set: set, user: &u, routed: u.Way == dpr.Tunnel})
		}
	}
	return list
}

// userColumns are the rows of the main table that are measured in user space, with their short names.
var userColumns = []struct{ row, name string }{
	{rowUpload, "upload"}, {rowDownload, "download"}, {rowHTTP, "keep-alive requests"}, {rowHTTPConn, "new connections"}, {rowP50, "round trip"},
}

// isForUsers reports whether the routers in user space take part in the cell.
func (c *measurement) isForUsers() bool {
	return slices.ContainsFunc(userColumns, func(u struct{ row, name string }) bool { return u.row == c.rows[0] })
}

// stopUserRouters ends the routers in user space. So many idle ones would disturb the duels of the others.
func (l *labRun) stopUserRouters() {
	for _, w := range l.testbeds {
		if w.user == nil {
			continue
		}
		for _, c := range w.forwarder {
			if err := c.stop(); err != nil {
				l.recordFailure("stopping", w, err)
			}
		}
		w.forwarder = nil
	}
}

// userTable returns the rounds' ratios to a direct connection for HAProxy and the routers in user space, or nil
// if there are none.
func (l *labRun) userTable() *table {
	if l.testbed(direct) == nil || !slices.ContainsFunc(l.testbeds, func(w *testbed) bool { return w.user != nil }) {
		return nil
	}
	t := &table{Title: "in user space, ÷ " + direct}
	for _, c := range userColumns {
		t.Columns = append(t.Columns, c.name)
	}
	t.Columns = append(t.Columns, "most errors per 1,000")
	for _, w := range l.testbeds {
		if w.user == nil && w.name != haproxy {
			continue
		}
		var line []samples
		for _, c := range userColumns {
			line = append(line, l.all.ratios(c.row, w.name, direct))
		}
		var worst samples
		if errs := slices.Concat(l.all.samples(rowHTTPErrors, w.name), l.all.samples(rowConnErrors, w.name)); len(errs) > 0 {
			worst = samples{slices.Max(errs)}
		}
		t.Rows, t.Samples = append(t.Rows, w.name), append(t.Samples, append(line, worst))
	}
	return t
}

// userTargets returns the targets for the transfers of routers in user space, by the slower direction.
func userTargets(all *table) (targets []target) {
	for way, least := range []float64{dpr.NoPath: 0.7, dpr.L2: 0.15, dpr.Tunnel: 0.1} {
		name := userRouter{Way: dpr.ForwardingMode(way)}.name()
		slower := min(all.ratio(rowUpload, name, direct), all.ratio(rowDownload, name, direct))
		targets = append(targets, atLeast(fmt.Sprintf("slower transfer: %s ÷ %s", name, direct), slower, least))
	}
	return targets
}

// setAway creates a cluster whose entry host redirects all connections.
func setAway(w *testbed) error { return addCarom(w, true, 0) }

// setBack is setAway on a network that lets the server send only from its own addresses.
func setBack(w *testbed) error { return errors.Join(w.lab.DropSpoofed(w.server.Host), setAway(w)) }
