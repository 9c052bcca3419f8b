package chaos

import (
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/node/access"
	"github.com/carom-dpr/carom/lb/policies"
)

// A host is a machine through all of its boots. Its methods are what an operator can do, and take the world's lock
// themselves. One goroutine at a time may call them.
type host struct {
	w      *world
	number int
	name   string
	addr   netip.Addr

	kernel    *kernel // that of the latest boot
	loss      float64 // the share of the packets between this host and its peers that are lost
	isDeaf    bool    // its firewall drops what peers send to its router's ports
	isServing bool
	serverRun byte // counts how often the server has stopped, and so has forgotten its sessions
	routers   int  // how many have started
}

func (h *host) boot() {
	h.w.locked(func() {
		h.w.note("%s boots", h.name)
		h.kernel = newKernel(h)
		h.w.arp[h.addr] = h
	})
}

func (h *host) powerOff() {
	h.w.locked(func() {
		h.w.note("%s is off", h.name)
		h.kernel.isOff = true
		clear(h.kernel.sockets) // so that no reset tells the clients
	})
	h.killRouter()
	h.stopServer()
}

func (h *host) startServer() {
	h.w.locked(func() {
		h.w.note("%s starts its server", h.name)
		h.isServing = true
	})
}

func (h *host) stopServer() {
	h.w.locked(func() {
		h.w.note("%s has no server", h.name)
		h.isServing = false
		h.serverRun++
		h.kernel.abort(slices.Collect(maps.Keys(h.kernel.sockets)))
	})
}

func (h *host) setLoss(share float64) {
	h.w.locked(func() {
		h.w.note("%s loses %.0f %% of its packets", h.name, 100*share)
		h.loss = share
	})
}

// isOutOfReach reports whether no frame of a peer reaches the host. The caller holds the lock.
func (h *host) isOutOfReach() bool { return h.kernel.isOff || h.loss == 1 }

func (h *host) setDeaf(isDeaf bool) {
	h.w.locked(func() {
		h.w.note("%s has a firewall that lacks carom's ports: %v", h.name, isDeaf)
		h.isDeaf = isDeaf
		for _, c := range h.w.clients {
			c.session.isAtDeafHost = c.session.isAtDeafHost || c.session.host == h
			c.session.mayBeUntold = c.session.mayBeUntold || time.Since(c.session.began) < minSessionAge
		}
	})
}

func (h *host) drain()   { h.kernel.router.node.Drain(node.StopServing) }
func (h *host) undrain() { h.kernel.router.node.Drain(0) }

// startRouter starts a node that has only what the last one has left in the kernel and in its file.
func (h *host) startRouter() {
	// Each router gets a copy of the file, since a killed one goes on writing to its own.
	h.routers++
	p := &process{w: h.w, kernel: h.kernel, file: filepath.Join(h.w.folder, fmt.Sprint(h.name, h.routers))}
	if len(h.kernel.persistenceFile) > 0 {
		must(os.WriteFile(p.file, h.kernel.persistenceFile, 0o600))
	}

	cfg := node.Config{
		ID:              h.name,
		Addr:            h.addr,
		Keys:            []string{"00112233445566778899aabbccddeeff"},
		Pin:             "the rig",
		MaxFlows:        2048,
		ForwardingMode:  h.w.mode,
		PersistenceFile: p.file,
		RequireRouter:   true,
		Logger:          slog.New(slog.NewTextHandler(routerLog{p}, nil)),
		Services: []node.Service{
			{Name: webService, Port: webPort, Policy: h.w.webPolicy, Persistence: h.w.webPersistence},
			{Name: gameService, Port: gamePort, Proto: dpr.UDP, Policy: new(policies.RoundRobin), Persistence: h.w.udpPersistence},
		},
	}
	if h.w.hasOnlyTCP {
		cfg.Services = cfg.Services[:1]
	}
	for _, peer := range h.w.hosts {
		cfg.Peers = append(cfg.Peers, peer.addr.String())
	}
	var err error
	p.node, err = access.Command{Config: cfg}.Start(p)
	must(err)
}

func (h *host) stopRouter() {
	must(h.kernel.router.node.Close())
	h.endProcess()
}

// killRouter ends the router without warning, so that it cannot tell its peers of its latest clients.
func (h *host) killRouter() {
	h.w.locked(func() {
		for _, c := range h.w.clients {
			if h.kernel.router != nil && time.Since(c.session.began) < minSessionAge {
				c.session.mayBeUntold = true
			}
		}
	})
	h.endProcess()
}

// endProcess ends the router's process, if there is one. The node is closed only afterwards, when nothing that it does
// has an effect.
func (h *host) endProcess() {
	h.w.locked(func() {
		p := h.kernel.router
		if p == nil {
			return
		}
		h.w.note("%s has no router", h.name)
		h.kernel.router = nil
		h.kernel.rules = h.kernel.rules.Clone()           // The node goes on changing the former ones.
		h.kernel.persistenceFile, _ = os.ReadFile(p.file) // there may be none
		for _, s := range p.streams {
			s.shut()
		}
		h.w.dying.Go(func() { _ = p.node.Close() })
	})
}

// stepClock sets the host's clock forward while it has no router. All hosts share the simulated clock, so the times at
// which the last router has saved its state are set back instead.
func (h *host) stepClock(by time.Duration) {
	h.w.locked(func() {
		h.w.note("%s sets its clock by %v", h.name, by)
		k := h.kernel
		k.persistenceFile = backdate(k.persistenceFile, by)
		state := k.rules.State()
		state.Checkpoint = backdate(state.Checkpoint, by)
		k.rules.Apply(state)
	})
}

const writtenLayout = `"written":"` + time.RFC3339Nano + `"`

var writtenField = regexp.MustCompile(`"written":"[^"]*"`)

// backdate changes the time at which a checkpoint or a file says that it was written.
func backdate(saved []byte, by time.Duration) []byte {
	if len(saved) > 0 && !writtenField.Match(saved) {
		panic("the rig does not find the time in what a router has saved")
	}
	return writtenField.ReplaceAllFunc(saved, func(field []byte) []byte {
		written, err := time.Parse(writtenLayout, string(field))
		must(err)
		return written.Add(-by).AppendFormat(nil, writtenLayout)
	})
}
