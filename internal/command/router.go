package command

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/connlimit"
	"github.com/carom-dpr/carom/loadinfo/resource"
)

// A router is the running program.
type router struct {
	config     string
	id         string // of this host
	started    time.Time
	secret     string // gives full access by HTTP
	log        *slog.Logger
	initial    *settings // with which the router was started
	node       *node.Node
	dns        *nameServer
	metrics    *metrics
	choices    choiceLog
	eventLog   eventLog
	history    history
	forecaster *forecaster
	ended      atomic.Pointer[error] // why the node has ended; nil while it runs
	// refusing is set if reports were refused recently.
	refusing atomic.Bool
	// sharedCalls holds a *sharedCall for each host and path; see callShared.
	sharedCalls sync.Map

	reloading sync.Mutex
	policies  map[string]parsedPolicy
}

const (
	// shutdownTimeout is how long running requests get to finish at shutdown.
	shutdownTimeout = time.Second
	// maxConns and idleTimeout limit the memory for HTTP clients: each connection takes about
	// 30 KB.
	maxConns    = 64
	idleTimeout = time.Minute
)

// serve runs a router until ctx is done. open creates the node.
func serve(ctx context.Context, config string, open opener, reload <-chan os.Signal, log *slog.Logger) error {
	r, err := newRouter(config, open, log)
	if err != nil {
		return err
	}
	return r.run(ctx, reload)
}

// An opener creates a node, as node.Start does.
type opener func(node.Config) (*node.Node, error)

// newRouter returns a router with an open node. After an error nothing stays open.
func newRouter(config string, open opener, log *slog.Logger) (*router, error) {
	s, err := readSettings(config)
	if err != nil {
		return nil, err
	}
	return s.openRouter(open, log)
}

// openRouter is newRouter for settings that have been read.
func (s *settings) openRouter(open opener, log *slog.Logger) (_ *router, err error) {
	r := &router{config: s.doc.file, initial: s, metrics: newMetrics(), started: time.Now(), secret: newSecret()}
	r.log = slog.New(eventHandler{log.Handler(), &r.eventLog})
	r.history.timing.Observer = r.metrics.decisions
	s.warn(r.log)
	s.Logger, s.Resources, s.Handler = r.log, newResources(), r.peerHandler()
	r.policies = r.wrapPolicies(s)
	if s.socket != "" {
		s.TemplateFile = s.socket + ".templates" // like a drain, they outlive the router but no reboot
	}
	s.RequireRouter = true
	s.BeforeAttach = func() error { return s.openListeners(nil) }
	if r.node, err = open(s.Config); err != nil {
		s.listeners.close()
		return nil, s.locate(err)
	}
	r.id = r.node.Control().Status().ID
	r.resumeDrain()
	r.cacheAddrs(s)
	if r.dns, err = s.newNameServer(r.node.Table()); err != nil {
		return nil, err // it was validated
	}
	r.metrics.countReload(nil)
	r.metrics.registerNode(r.node, r.dns)
	r.forecaster = newForecaster(s, r.log)
	r.metrics.registry.MustRegister(r.forecaster)
	return r, nil
}

func (r *router) cacheAddrs(s *settings) {
	if err := s.saveAddrCache(); err != nil {
		r.log.Warn("at the next boot, the guard will not know this host's addresses", "err", err)
	}
}

// newResources returns what this host reports besides its connections. It leaves out the network, since
// virtual machines do not know its capacity.
func newResources() *resource.Registry {
	r := resource.NewRegistry()
	for name, meter := range map[string]resource.Meter{
		resource.CPU: resource.CPUs(), resource.Memory: resource.UsedMemory(), resource.Disk: resource.BusyDisk(""),
	} {
		_ = r.Add(resource.Resource{Name: name, Meter: meter, Model: &resource.EWMA{}}) // the names are known
	}
	return r
}

// run runs the node and everything else until ctx is done or the node fails. When it returns,
// all of it has ended. An error of one of the tasks ends it, too.
func (r *router) run(ctx context.Context, reload <-chan os.Signal, tasks ...func(context.Context) error) error {
	r.log.Info("the router is running", "id", r.id, "version", version())
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var others sync.WaitGroup
	servers := r.startServers(&others)
	others.Go(func() { r.monitor(ctx) })
	others.Go(func() { r.forecaster.run(ctx, r.node.Control().Status) })
	others.Go(func() { r.reloadOn(ctx, reload) })
	for _, task := range append(tasks, r.dns.run) {
		others.Go(func() {
			if err := task(ctx); err != nil {
				cancel(err)
			}
		})
	}
	err := errors.Join(r.node.Wait(ctx), r.node.Close())
	if cause := context.Cause(ctx); ctx.Err() != nil && !errors.Is(cause, context.Canceled) {
		err = errors.Join(cause, err)
	}
	r.ended.Store(&err)
	cancel(nil)
	quick, done := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout)
	defer done()
	for _, server := range servers {
		if server.Shutdown(quick) != nil {
			server.Close()
		}
	}
	others.Wait()
	if err == nil { // otherwise main prints it
		r.log.Info("the router has stopped")
	}
	return err
}

// startServers starts the servers for the socket and for HTTP.
func (r *router) startServers(running *sync.WaitGroup) (servers []*http.Server) {
	serve := func(ln net.Listener, h http.Handler) {
		server := &http.Server{Handler: h, ReadHeaderTimeout: shutdownTimeout, IdleTimeout: idleTimeout}
		servers = append(servers, server)
		running.Go(func() { _ = server.Serve(connlimit.Listener(ln, maxConns)) }) // ends by Shutdown
	}
	serve(r.initial.listeners.socket, r.socketHandler())
	if r.initial.listeners.http != nil {
		serve(r.initial.listeners.http, r.httpHandler())
	}
	return servers
}

// peerHandler serves the RPCs of the routers of other hosts.
func (r *router) peerHandler() http.Handler {
	mux := http.NewServeMux()
	hostRPC.register(mux, r)
	flowsRPC.register(mux, r)
	drainRPC.register(mux, r)
	eventsRPC.register(mux, r)
	historyRPC.register(mux, r)
	doctorRPC.register(mux, r)
	clockRPC.register(mux, r)
	addressingRPC.register(mux, r)
	return mux
}

// reloadOn reloads the configuration at each signal until ctx is done.
func (r *router) reloadOn(ctx context.Context, signals <-chan os.Signal) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-signals:
		}
		if err := r.reload(); err != nil {
			r.log.Error("configuration not changed", "file", r.config, "err", err)
			continue
		}
		r.log.Info("configuration changed", "file", r.config)
	}
}

// reload applies the configuration file. After an error the old configuration stays in force.
func (r *router) reload() (err error) {
	r.reloading.Lock()
	defer r.reloading.Unlock()
	defer func() { r.metrics.countReload(err) }()
	s, err := readSettings(r.config)
	if err != nil {
		return err
	}
	s.warn(r.log)
	return r.apply(s)
}

// apply puts valid settings in force. The caller holds reloading.
func (r *router) apply(s *settings) error {
	if err := s.checkReloadable(r.initial); err != nil {
		return err
	}
	policies := r.wrapPolicies(s)
	if err := r.node.Reconfigure(s.Config); err != nil {
		return s.locate(err)
	}
	r.policies = policies
	r.cacheAddrs(s)
	r.forecaster.setCapacities(s.capacity)
	return nil
}
