package node

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// watchServers keeps connections away from unhealthy servers. It checks plain servers, and this host's
// own servers, whose health is reported to the peers.
func (n *Node) watchServers(ctx context.Context) error {
	for ctx.Err() == nil {
		setup := n.current.Load()
		own := health.Checker{Services: n.ownChecks(setup.Services), Report: n.heardOfOwn, Logger: n.cfg.Logger}
		others := health.Checker{Report: n.heardOf, Logger: n.cfg.Logger}
		for i := range setup.Servers {
			others.Services = append(others.Services, setup.Servers[i].checks(setup.Services)...)
		}
		n.forgetChecks(others.Services)
		working, stop := context.WithCancel(ctx)
		ended := make(chan error, 2)
		go func() { ended <- own.Run(working) }()
		go func() { ended <- others.Run(working) }()
		select {
		case <-ctx.Done():
		case <-n.serversChanged:
		}
		stop()
		if err := errors.Join(<-ended, <-ended); err != nil {
			return err
		}
	}
	return nil
}

// check returns the health check that Service.Check provides for a server, or nil.
func (s *Service) check(at netip.AddrPort) health.Check {
	if s.Check == nil {
		return nil
	}
	return s.Check(at)
}

// ownChecks returns the checks of this host's own servers, named after their services. A server that
// cannot be checked is assumed to be healthy.
func (n *Node) ownChecks(services []Service) (list []health.Service) {
	for i := range services {
		s := &services[i]
		if check := s.check(netip.AddrPortFrom(s.Addrs[0], s.Port)); check != nil {
			list = append(list, health.Service{Name: s.Name, Check: check})
		} else if n.seesServers(s.Proto) {
			list = append(list, health.Service{
				Name: s.Name, Check: func(context.Context) error { return n.listening(s) },
				Fall: 1, Rise: 1, // asking the kernel is reliable, so once is enough
			})
		} else {
			n.heardOfOwn(s.Name, true) // it may have had a check before
		}
	}
	return list
}

// seesServers reports whether the kernel can tell if a server is listening.
func (n *Node) seesServers(proto dpr.Proto) bool {
	_, err := n.host.Listening(proto, netip.IPv6Unspecified(), 1)
	if err != nil && !errors.Is(err, errors.ErrUnsupported) {
		n.cfg.Logger.Warn("cannot see whether servers are listening: those without a check are assumed to be healthy", "protocol", proto, "err", err)
	}
	return err == nil
}

// listening returns nil if a server listens on any port of the service.
func (n *Node) listening(s *Service) error {
	for port := int(s.Port); port <= max(int(s.Port), int(s.PortEnd)); port++ {
		ok, err := n.host.Listening(s.Proto, s.Addrs[0], uint16(port))
		if err != nil {
			return fmt.Errorf("cannot see whether a server listens on %v: %w", netip.AddrPortFrom(s.Addrs[0], uint16(port)), err)
		}
		if ok {
			return nil
		}
	}
	return errors.New("no server listens: peers hand this host no connections until you start it")
}

// heardOfOwn records the health of one of this host's servers. It updates the board only on a change, to
// avoid waking its subscribers.
func (n *Node) heardOfOwn(service string, well bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	changed := n.healthyNow(service) != well
	n.healthy[service] = well
	if changed {
		n.board.SetHealthy(service, well)
	}
}

func (n *Node) healthyNow(service string) bool {
	healthy, known := n.healthy[service]
	return healthy || !known
}

// serverCheck returns the name of an endpoint's health check. The name appears in the log.
func serverCheck(id, service string, at netip.AddrPort) string {
	return fmt.Sprintf("%s at %s %v", service, id, at)
}

// checks returns the checks of a plain server's endpoints.
func (s *Server) checks(services []Service) (list []health.Service) {
	for i := range services {
		service := &services[i]
		for _, at := range s.Services[service.Name] {
			check := service.check(at)
			if check == nil && service.Proto == dpr.TCP {
				check = health.TCP(at.String())
			}
			if check != nil {
				list = append(list, health.Service{Name: serverCheck(s.ID, service.Name, at), Check: check})
			}
		}
	}
	return list
}

// failed marks an endpoint in Node.answering that has failed its check. The zero time marks one that has
// not been checked yet.
var failed = time.Unix(0, 0)

// heardOf notes whether an endpoint of a plain server answers.
func (n *Node) heardOf(check string, answers bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.answering[check] = failed
	if answers {
		n.answering[check] = time.Now()
	}
}

// forgetChecks forgets the endpoints that are no longer checked.
func (n *Node) forgetChecks(checked []health.Service) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for name := range n.answering {
		if !slices.ContainsFunc(checked, func(s health.Service) bool { return s.Name == name }) {
			delete(n.answering, name)
		}
	}
	for _, s := range checked {
		if _, known := n.answering[s.Name]; !known {
			n.answering[s.Name] = time.Time{}
		}
	}
}

// failing returns the hosts whose server for a UDP service is known to have failed, from reports or
// checks. Their flows must be reassigned, because nothing tells a UDP client that its server is gone.
// Silence alone means nothing: a router may be restarting while its server works.
func (n *Node) failing(reported []lb.Host, snap *lb.Snapshot, service string) (hosts []string) {
	another := slices.ContainsFunc(snap.Hosts, func(h lb.Host) bool { return h.Eligible() })
	for _, h := range reported {
		switch {
		case h.Flags&lb.Unhealthy == 0:
		case h.Flags&lb.Local == 0:
			hosts = append(hosts, h.ID)
		case another: // with no alternative, this host keeps its flows
			hosts = append(hosts, "")
		}
	}
	servers := n.current.Load().Servers
	for i := range servers {
		if n.hasFailed(&servers[i], service) {
			hosts = append(hosts, servers[i].ID)
		}
	}
	return hosts
}

// hasFailed reports whether an endpoint of a plain server has failed its check.
func (n *Node) hasFailed(s *Server, service string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.ContainsFunc(s.Services[service], func(at netip.AddrPort) bool {
		return n.answering[serverCheck(s.ID, service, at)].Equal(failed)
	})
}

// broken returns the peers whose probes for the service have failed.
func (p *prober) broken(service string) (peers []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for key, x := range p.paths {
		if key.service == service && x.settled && x.why != "" {
			peers = append(peers, key.peer)
		}
	}
	return peers
}
