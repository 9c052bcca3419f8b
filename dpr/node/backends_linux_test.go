package node_test

import (
	"context"
	"errors"
	"net/netip"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A backendWorld has two hosts. a serves, but redirects everything to b. b runs no node, and its servers
// listen on different ports.
type backendWorld struct {
	*world
	a, b *host
	cfg  node.Config // a's configuration
	down atomic.Bool // makes b's checks fail
}

// backendPortOf returns b's port for a dialled port.
func backendPortOf(port uint16) uint16 { return port + 1000 }

func newBackendWorld(t *testing.T, v6 bool) *backendWorld {
	return addBackendWorld(t, newWorld(t, v6, "a", "b"))
}

func addBackendWorld(t *testing.T, in *world) *backendWorld {
	w := &backendWorld{world: in}
	w.a, w.b = w.hosts["a"], w.hosts["b"]
	w.a.serve(t, onHost.stream) // a router that is starting or late leaves connections to its own host
	w.a.serveHTTP(t, netip.AddrPortFrom(netip.IPv6Unspecified(), onHost.web))
	w.b.serveAt(t, w.b.at(backendPortOf(onHost.stream)))
	w.b.serveHTTP(t, netip.AddrPortFrom(netip.IPv6Unspecified(), backendPortOf(onHost.web)))
	w.b.serveDatagrams(t, backendPortOf(onHost.datagram))
	w.cfg = w.a.role("").config()
	w.cfg.Services = onHost.services(w.a)
	for i := range w.cfg.Services {
		w.cfg.Services[i].Check = w.check
	}
	w.cfg.NATBackends = []node.NATBackend{w.backend()}
	w.a.open(t, w.cfg)
	return w
}

// check returns the health check for one of b's servers.
func (w *backendWorld) check(at netip.AddrPort) health.Check {
	if at.Addr() != w.b.Addr4() && at.Addr() != w.b.Addr6() {
		return nil
	}
	return downIf(&w.down)
}

// downIf returns a check that fails while the flag is set.
func downIf(down *atomic.Bool) health.Check {
	return func(context.Context) error {
		if down.Load() {
			return errors.New("it is down")
		}
		return nil
	}
}

func (w *backendWorld) backend() node.NATBackend {
	s := node.NATBackend{ID: "b", Services: make(map[string][]netip.AddrPort)}
	for _, service := range onHost.services(w.a) {
		for _, frontend := range service.Addrs {
			at := w.b.Addr4()
			if frontend.Is6() {
				at = w.b.Addr6()
			}
			s.Services[service.Name] = append(s.Services[service.Name], netip.AddrPortFrom(at, backendPortOf(service.Port)))
		}
		if len(service.Addrs) == 0 {
			s.Services[service.Name] = []netip.AddrPort{w.b.at(backendPortOf(service.Port))}
		}
	}
	return s
}

func (w *backendWorld) reconfigure(t *testing.T) {
	t.Helper()
	require.NoError(t, w.a.Do(func() error { return w.a.node.Reconfigure(w.cfg) }))
}

// A NAT backend serves everything that a peer can, even when it is the client itself.
func TestNATBackend(t *testing.T) {
	t.Parallel()
	eachFamily(t, func(t *testing.T, v6 bool) {
		w := newBackendWorld(t, v6)
		for name, client := range map[string]*lab.Host{"client": w.client, "hairpin": w.b.Host} {
			t.Run(name, func(t *testing.T) { onHost.requireServed(t, client, w.a, longTransfer()) })
		}
	})
}

// Where routers on the path drop long packets and say nothing, clients send shorter ones.
func TestNarrowPathToNATBackend(t *testing.T) {
	skip.Long(t, "it waits for many rounds of probes")
	t.Parallel()
	eachFamily(t, func(t *testing.T, v6 bool) {
		t.Parallel()
		network := routedWorld("b", remote)(t, v6)
		for _, r := range network.routers { // before the first ping, or the kernel learns the MTU and not the node
			dropTooBig(t, r)
		}
		w := addBackendWorld(t, network)
		eventually(t, "the node knows", func() bool { return w.a.node.Status().MTU["b"] == narrow })
		c := servedBy(t, w.client, w.a.at(onHost.stream), "b")
		c.upload(t, mebibyte)
		c.download(t, mebibyte)
	})
}

// A server that fails its check gets no new connections, but keeps its existing ones.
func TestNATBackendIsDown(t *testing.T) {
	skip.Long(t, "it waits for many rounds of health checks")
	t.Parallel()
	w := newBackendWorld(t, false)
	at, name := w.a.at(onHost.stream), onHost.services(w.a)[0].Name
	status := func() node.NATBackendService { return w.a.node.Status().NATBackends[0].Services[name] }
	open := servedBy(t, w.client, at, "b")
	require.Equal(t, node.NATBackendService{
		Proto: dpr.TCP, Endpoints: []netip.AddrPort{w.b.at(backendPortOf(onHost.stream))}, Healthy: true, Conns: 1,
	}, status())
	w.down.Store(true)
	require.NoError(t, servedBy(t, w.client, at, "a").echo())
	require.False(t, status().Healthy)
	require.NoError(t, open.echo())
	w.down.Store(false)
	require.NoError(t, servedBy(t, w.client, at, "b").echo())
}

// The same holds for a server that is removed from the configuration, until its last connection ends.
func TestReconfigureNATBackends(t *testing.T) {
	skip.Long(t, "TestWhatMayReplaceABusyService is enough for a short run")
	t.Parallel()
	w := newBackendWorld(t, false)
	at, servers := w.a.at(onHost.stream), w.cfg.NATBackends
	open := servedBy(t, w.client, at, "b")
	w.cfg.NATBackends = nil
	w.reconfigure(t)
	require.NoError(t, open.echo())
	require.NoError(t, servedBy(t, w.client, at, "a").echo())
	require.Len(t, w.a.node.Status().NATBackends, 1)
	w.cfg.NATBackends = servers // back again
	w.reconfigure(t)
	require.NoError(t, open.echo())
	require.NoError(t, servedBy(t, w.client, at, "b").echo())
	w.cfg.NATBackends[0].Weight = new(0)
	w.reconfigure(t)
	require.NoError(t, servedBy(t, w.client, at, "a").echo())
	require.Zero(t, w.a.node.Status().NATBackends[0].Weight)
	require.NoError(t, open.echo())
}
