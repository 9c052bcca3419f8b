package neighbour

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"net"
	"net/netip"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

const (
	// lookLimit is how long a neighbour has to answer before its address counts as vacant.
	lookLimit = 200 * time.Millisecond
	// maxLateLooks is how often a question is repeated because its wait has ended late.
	maxLateLooks = 3
	// vacantFor is how long such a finding spares the look before the first announcement.
	vacantFor = 500 * time.Millisecond
)

// IsAddrInUse reports whether a neighbour answers at an address within 200 ms. Run must be running.
func (s *Proxy) IsAddrInUse(ctx context.Context, a netip.Addr) bool {
	taken, err := s.look(ctx, a)
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.vacancies, func(_ netip.Addr, at time.Time) bool { return time.Since(at) > vacantFor })
	if err == nil && !taken && s.adoptions[a] == nil {
		s.vacancies[a] = time.Now()
	}
	return taken
}

// useVacancy reports, once, that Taken has just found nobody at an address.
func (s *Proxy) useVacancy(a netip.Addr) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	at := s.vacancies[a]
	delete(s.vacancies, a)
	return time.Since(at) <= vacantFor
}

// look asks once whether anybody has an address. After an error that is unknown.
func (s *Proxy) look(ctx context.Context, a netip.Addr) (taken bool, err error) {
	mac, err := s.resolve(ctx, a, lookLimit, 1)
	return mac != nil, err
}

// Resolve asks on the link which host has an address, once a second, and returns the MAC
// address of the first that answers. That may be a host that answers for a dead owner, but
// never this host itself. If nobody has answered when the context is done, the error is the
// context's. Run must be running.
//
// It asks like an ordinary neighbour, not like duplicate address detection. An owner that
// is just checking its address would take that for another host's check, and give the
// address up.
func (s *Proxy) Resolve(ctx context.Context, addr netip.Addr) (net.HardwareAddr, error) {
	mac, err := s.resolve(ctx, addr.WithZone(""), interval, math.MaxInt)
	if err != nil {
		return nil, fmt.Errorf("neighbour: interface %s: no answer for %v: %w", s.cfg.Interface, addr, err)
	}
	return mac, nil
}

// resolve returns nil if it has asked a number of times in vain. Each wait begins when the question has left,
// since getting ready for IPv6 takes a while.
func (s *Proxy) resolve(ctx context.Context, addr netip.Addr, wait time.Duration, times int) (net.HardwareAddr, error) {
	if err := check(addr); err != nil {
		return nil, err
	}
	sender, err := s.sender(addr)
	if err != nil {
		return nil, err
	}
	ask := s.askARP
	if addr.Is6() {
		ask = s.askNDP
		defer s.countResolving(-1) // if that fails, the next call tries again
		if err := s.countResolving(1); err != nil {
			return nil, err
		}
	} else {
		release, err := s.useARP()
		defer release()
		if err != nil {
			return nil, err
		}
	}
	answer := make(chan net.HardwareAddr, 1)
	s.mu.Lock()
	s.questions[answer] = addr
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.questions, answer)
	}()
	for extra := maxLateLooks; times > 0; times-- {
		asked := time.Now()
		if err := ask(sender, addr); err != nil {
			return nil, err
		}
		select {
		case mac := <-answer:
			return mac, nil
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(wait):
		}
		// If this process was held up, the answer may still be in the socket.
		if time.Since(asked) > wait+wait/8 && extra > 0 {
			extra, times = extra-1, min(times, math.MaxInt-1)+1
		}
	}
	return nil, nil
}

func (s *Proxy) countResolving(change int) error {
	s.kernel.Lock()
	defer s.kernel.Unlock()
	s.resolving += change
	return s.tap()
}

// sender returns the address of this interface to ask from. For IPv4 it is one in the same
// network, if there is one, since some hosts answer no others. If the interface has none,
// it is 0.0.0.0, as in duplicate address detection. For IPv6 it is the link-local address,
// for which no other host ever answers.
func (s *Proxy) sender(addr netip.Addr) (best netip.Addr, err error) {
	family := netlink.FAMILY_V6
	if addr.Is4() {
		family, best = netlink.FAMILY_V4, netip.IPv4Unspecified()
	}
	s.kernel.Lock()
	defer s.kernel.Unlock()
	if s.closed.Load() {
		return best, net.ErrClosed
	}
	link := &netlink.GenericLink{LinkAttrs: netlink.LinkAttrs{Index: s.ifi.Index}}
	list, err := s.nl.AddrList(link, family)
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) { // with ErrDumpInterrupted, most addresses are there
		return best, err
	}
	for _, a := range list {
		own, ok := netip.AddrFromSlice(a.IP)
		if !ok || a.Flags&unix.IFA_F_TENTATIVE != 0 {
			continue
		}
		own = own.Unmap()
		better := own.Is4() && a.Contains(addr.AsSlice()) || own.Is6() && own.IsLinkLocalUnicast()
		if better || !best.IsValid() || best.IsUnspecified() {
			best = own
		}
	}
	if !best.IsValid() {
		return best, errors.New("the interface has no IPv6 address to ask from")
	}
	return best, nil
}

// answered passes an answer to everybody who has asked for the address.
func (s *Proxy) answered(addr netip.Addr, by net.HardwareAddr) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for question, a := range s.questions {
		if a == addr {
			select {
			case question <- by:
			default: // it already has an answer
			}
		}
	}
}
