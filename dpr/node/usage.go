package node

import (
	"fmt"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/setting"
	"github.com/carom-dpr/carom/loadinfo"
)

// usage tells which services and servers still have connections, and so must outlive their
// removal from the configuration.
type usage struct {
	engine *dpr.Engine
	board  *loadinfo.Table
}

// successor returns the setup that replaces old when cfg takes effect.
func (u usage) successor(old *setup, cfg Config) (*setup, error) {
	next := &setup{Config: cfg}
	u.engine.Tick(time.Now()) // updates its connection counts
	next.gone = u.goneServers(old, cfg.NATBackends)
	for _, was := range slices.Concat(old.former, old.Services) {
		for i := range cfg.Services {
			if err := u.succeeds(&was, &cfg.Services[i]); err != nil {
				return nil, fmt.Errorf("node: %w", setting.Within(setting.Item("Services", i), err))
			}
		}
		if len(was.leftBy(next.endpoints())) > 0 && u.busy(was.Name) {
			next.former = append(next.former, was)
		}
	}
	return next, nil
}

// succeeds returns an error if configuring the new service would break connections of the old one.
func (u usage) succeeds(was, is *Service) error {
	if was.Name == is.Name && was.Proto != is.Proto {
		return setting.Errorf("Proto", "of %q cannot change from %v to %v while the node runs: give it another name, or restart",
			is.Name, was.Proto, is.Proto)
	}
	shared := overlap(was, is)
	if was.Name == is.Name || shared == 0 || u.handedOver(was.Name) == 0 {
		return nil
	}
	return setting.Errorf("Name", "%q would take %v port %d from %q, which still has %d %w:"+
		" keep the name, or remove the port first and wait until they have ended",
		is.Name, is.Proto, shared, was.Name, u.handedOver(was.Name), ErrPortBusy)
}

// busy reports whether the service has connections, served here or by peers.
func (u usage) busy(service string) bool { return u.conns(service) > 0 || u.handedOver(service) > 0 }

// conns returns the number of the service's connections that this host serves.
func (u usage) conns(service string) int {
	return int(enginectl.Of(u.engine).ServingGauge(service).Load())
}

// handedOver returns the number of the service's connections that peers serve.
func (u usage) handedOver(service string) int {
	return servedBy(u.board.Members(time.Now()), u.engine.Stats().Open, service)
}

// goneServers returns the servers that are not in next but still have connections.
func (u usage) goneServers(was *setup, next []NATBackend) (gone []NATBackend) {
	for _, s := range slices.Concat(was.NATBackends, was.gone) {
		stays := slices.ContainsFunc(next, func(o NATBackend) bool { return o.ID == s.ID })
		if !stays && u.hasServer(s.ID) {
			gone = append(gone, s)
		}
	}
	return gone
}

func (u usage) hasServer(id string) bool {
	for _, open := range u.engine.Stats().Open[id] {
		if open > 0 {
			return true
		}
	}
	return false
}

// servedBy returns how many of the open connections the hosts still serve. It skips draining hosts that
// report none: such a host may exit before it has confirmed that its last connections are gone.
func servedBy(members []loadinfo.Member, open map[string]map[string]int, service string) (sum int) {
	for _, services := range open {
		sum += services[service]
	}
	id := loadinfo.HashService(service)
	for _, m := range members {
		has := func(s loadinfo.ServiceReport) bool { return s.ID == id && s.Conns > 0 }
		if m.Reported == loadinfo.Draining && !slices.ContainsFunc(m.Services, has) {
			sum -= open[m.ID][service]
		}
	}
	return sum
}
