package neighbour

import (
	"errors"
	"fmt"
	"net/netip"

	"github.com/mdlayher/ndp"
)

// Answer replaces the set of addresses that this host answers for. New ones are announced,
// as by [Speaker.Announce]. For addresses that are no longer in the set, it stops answering
// at once. An error names the addresses that it cannot answer for; the others are not
// affected.
func (s *Speaker) Answer(addrs []netip.Addr) error {
	s.kernel.Lock()
	defer s.kernel.Unlock()
	answers, groups, err := s.join(addrs)
	added := s.replace(answers)
	return errors.Join(err, s.leave(groups), s.tap(), s.Announce(added))
}

// join joins the multicast groups that receive solicitations for the addresses. It returns
// the addresses that can be answered for, and their groups.
func (s *Speaker) join(addrs []netip.Addr) (answers, groups map[netip.Addr]bool, err error) {
	answers, groups = map[netip.Addr]bool{}, map[netip.Addr]bool{}
	var errs []error
	for _, a := range addrs {
		err := check(a)
		if err == nil && a.Is6() {
			err = s.joinFor(a, groups)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("neighbour: interface %s: answer for %v: %w", s.cfg.Interface, a, err))
			continue
		}
		answers[a] = true
	}
	return answers, groups, errors.Join(errs...)
}

// joinFor joins the group of an IPv6 address, which other addresses may share, and adds it
// to groups.
func (s *Speaker) joinFor(a netip.Addr, groups map[netip.Addr]bool) error {
	if s.members == nil {
		return errors.New("IPv6 is not available on this host")
	}
	group, err := ndp.SolicitedNodeMulticast(a)
	if err == nil && !s.groups[group] {
		err = s.members.JoinGroup(group)
	}
	if err == nil {
		s.groups[group], groups[group] = true, true
	}
	return err
}

// leave leaves all groups that are no longer needed.
func (s *Speaker) leave(needed map[netip.Addr]bool) error {
	var errs []error
	for group := range s.groups {
		if !needed[group] {
			errs = append(errs, s.members.LeaveGroup(group))
			delete(s.groups, group)
		}
	}
	return errors.Join(errs...)
}

// replace replaces the addresses and returns the new ones.
func (s *Speaker) replace(answers map[netip.Addr]bool) (added []netip.Addr) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for a := range s.answers {
		if !answers[a] {
			delete(s.repeats, a)
		}
	}
	for a := range answers {
		if !s.answers[a] {
			added = append(added, a)
		}
	}
	s.answers = answers
	return added
}
