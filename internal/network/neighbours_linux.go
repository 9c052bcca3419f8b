package network

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/internal/gateway"
	"github.com/carom-dpr/carom/internal/neighbour"
)

// neighbours is the part of a Host that speaks ARP and neighbour discovery.
type neighbours struct {
	networks map[netip.Prefix]string // the interface of each network

	speaking sync.Mutex
	speakers map[string]*neighbour.Speaker // by interface
	answered []netip.Addr
}

// JoinNetworks opens a neighbour.Speaker on the network of each dialled address; until then the host has no
// networks. It needs CAP_NET_RAW. Call it once, right after Open and in its namespace, and then run Speak.
func (h *Host) JoinNetworks() error {
	h.speakers, h.networks = make(map[string]*neighbour.Speaker), make(map[netip.Prefix]string)
	for _, a := range h.cfg.Dialled {
		if err := h.join(a); err != nil {
			return err
		}
	}
	return nil
}

// join finds the network of one of this host's addresses, and opens a speaker there.
func (h *Host) join(own netip.Addr) error {
	ifi, err := FindInterface("", own)
	switch {
	case errors.Is(err, errNotHere):
		return nil // it is routed here, or comes later
	case err != nil:
		return err
	case ifi.Flags&net.FlagBroadcast == 0:
		return nil // such an interface has no neighbours
	}
	addrs, err := ifi.Addrs()
	if err != nil {
		return err
	}
	for _, a := range addrs {
		if p, _ := netip.ParsePrefix(a.String()); p.Addr().Unmap() == own && !p.IsSingleIP() {
			h.networks[p.Masked()] = ifi.Name
		}
	}
	if h.speakers[ifi.Name] != nil {
		return nil
	}
	s, err := neighbour.Open(neighbour.Config{Interface: ifi.Name})
	if err != nil {
		return fmt.Errorf("neighbours on %s: %w", ifi.Name, err)
	}
	h.speakers[ifi.Name] = s
	return nil
}

// Speak answers the neighbours until ctx is done. If an interface goes down or disappears, Speak resumes
// when it is back.
func (h *Host) Speak(ctx context.Context) error {
	var running sync.WaitGroup
	for _, name := range slices.Collect(maps.Keys(h.speakers)) { // the goroutines write to the map
		running.Go(func() {
			for h.speaker(name).Run(ctx); ctx.Err() == nil; h.speaker(name).Run(ctx) {
				h.speakAgain(ctx, name)
			}
		})
	}
	running.Wait()
	return nil
}

func (h *Host) speaker(name string) *neighbour.Speaker {
	h.speaking.Lock()
	defer h.speaking.Unlock()
	return h.speakers[name]
}

// speakAgain replaces an interface's speaker with a new one that answers for the same addresses.
func (h *Host) speakAgain(ctx context.Context, name string) {
	// A speaker opens even while its interface is down, and then ends at once. So the pause comes first.
	for pause(ctx, speakEvery); ctx.Err() == nil; pause(ctx, speakEvery) {
		var s *neighbour.Speaker
		err := h.InNamespace(func() (err error) {
			s, err = neighbour.Open(neighbour.Config{Interface: name})
			return err
		})
		if err == nil {
			h.speaking.Lock()
			defer h.speaking.Unlock()
			h.speakers[name] = s
			_ = s.Answer(h.on(name, h.answered)) // the speaker repeats announcements that fail
			return
		}
	}
}

// speakEvery is how often speakAgain checks whether the interface is back.
const speakEvery = 200 * time.Millisecond

// on returns the addresses that are on the networks of an interface.
func (h *Host) on(name string, addrs []netip.Addr) (list []netip.Addr) {
	for _, a := range addrs {
		if h.networks[h.Network(a)] == name {
			list = append(list, a)
		}
	}
	return list
}

func (h *Host) closeSpeakers() error {
	h.speaking.Lock()
	defer h.speaking.Unlock()
	var errs []error
	for _, s := range h.speakers {
		errs = append(errs, s.Close())
	}
	return errors.Join(errs...)
}

// Network implements Facts. Of overlapping networks it returns the smallest, as routing would.
func (h *Host) Network(a netip.Addr) (best netip.Prefix) {
	for p := range h.networks {
		if p.Contains(a.Unmap()) && p.Bits() > best.Bits() {
			best = p
		}
	}
	return best
}

// speak calls f for each interface, with the addresses that are on its networks.
func (h *Host) speak(addrs []netip.Addr, f func(s *neighbour.Speaker, addrs []netip.Addr) error) error {
	var errs []error
	for name, s := range h.speakers {
		errs = append(errs, f(s, h.on(name, addrs)))
	}
	return errors.Join(errs...)
}

// Answer implements Facts.
func (h *Host) Answer(addrs []netip.Addr) error {
	h.speaking.Lock()
	before := h.answered
	h.answered = addrs
	err := h.speak(addrs, (*neighbour.Speaker).Answer)
	h.speaking.Unlock()
	// An owner without a router announces nothing. Neighbours would go on sending here for as long as
	// any of their connections gets answers.
	ctx, cancel := context.WithTimeout(context.Background(), takenLimit)
	defer cancel()
	var referring sync.WaitGroup
	for _, a := range before {
		if s := h.speaker(h.networks[h.Network(a)]); s != nil && !slices.Contains(addrs, a) {
			referring.Go(func() { _ = s.Refer(ctx, a) }) // it fails if nobody has the address
		}
	}
	referring.Wait()
	return err
}

// Announce implements Facts.
func (h *Host) Announce(addrs []netip.Addr) error {
	h.speaking.Lock()
	defer h.speaking.Unlock()
	return h.speak(addrs, (*neighbour.Speaker).Announce)
}

const (
	// aloneLimit is how long to wait for a gateway's answer, and takenLimit for a neighbour's.
	aloneLimit = 300 * time.Millisecond
	takenLimit = 200 * time.Millisecond
)

// Taken implements Facts.
func (h *Host) Taken(ctx context.Context, a netip.Addr) bool {
	s := h.speaker(h.networks[h.Network(a)])
	if s == nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, takenLimit)
	defer cancel()
	_, err := s.Resolve(ctx, a)
	return err == nil
}

// Alone implements Facts. A host whose gateway answers is not alone.
func (h *Host) Alone(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, aloneLimit)
	defer cancel()
	for addr, name := range h.defaultGateways {
		if s := h.speaker(name); s != nil {
			if _, err := s.Resolve(ctx, addr); err == nil {
				return false
			}
		}
	}
	return true
}

// defaultGateways yields the gateways for the family of the node address, each with its interface. That
// is "" if the gateway is on no known network. After an error there are none.
func (h *Host) defaultGateways(yield func(netip.Addr, string) bool) {
	_ = h.InNamespace(func() error {
		names := map[int]string{}
		for _, name := range h.networks {
			if ifi, err := net.InterfaceByName(name); err == nil {
				names[ifi.Index] = name
			}
		}
		gateways, err := gateway.Defaults(new(netlink.Handle), []netip.Addr{h.cfg.Node}, slices.Sorted(maps.Keys(names)))
		for _, g := range gateways {
			name := h.networks[h.Network(g.Addr)]
			if g.Addr.IsLinkLocalUnicast() { // as most are with IPv6
				name = names[g.Interface]
			}
			if g.Addr.Is6() == h.cfg.Node.Is6() && !yield(g.Addr, name) {
				break
			}
		}
		return err
	})
}

// pause waits for d, or until ctx is done.
func pause(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
