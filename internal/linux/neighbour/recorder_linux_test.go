package neighbour

import (
	"context"
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A recorder stores sent frames.
type recorder struct {
	net.PacketConn
	frames [][]byte
}

func (r *recorder) WriteTo(b []byte, _ net.Addr) (int, error) {
	r.frames = append(r.frames, b)
	return len(b), nil
}

// record returns a Speaker that answers for two addresses, and a recorder of what it sends.
func record() (s *Proxy, r *recorder, a4, a6 netip.Addr) {
	r, a4, a6 = new(recorder), netip.MustParseAddr("10.1.0.2"), netip.MustParseAddr("fd01::2")
	s = newSpeaker(Config{})
	s.ifi, s.arp, s.ndp = &net.Interface{HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 1}}, r, r
	for _, a := range []netip.Addr{a4, a6} {
		s.adoptions[a] = &adoption{stage: answering, unsent: announcements}
	}
	return s, r, a4, a6
}

func TestOwnAddressesAreAnnouncedThreeTimes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, r, _, a6 := record()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go s.repeat(ctx)
		require.NoError(t, s.Announce([]netip.Addr{a6.Next()}))
		<-time.After(2 * time.Second)
		synctest.Wait() // also orders the reads below after the writes
		require.Len(t, r.frames, 3, "one a second, as in RFC 4861")
		require.Empty(t, s.repeats)
	})
}

// A check whether an address is free puts announcements off. Only a claim ends them.
func TestProbeDelaysAnnouncements(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, r, a, _ := record()
		occupy := func() int {
			r.frames = nil
			_, err := s.occupy(a, s.adoptions[a])
			require.NoError(t, err)
			return len(r.frames)
		}
		require.False(t, s.hearQuestion(netip.IPv4Unspecified(), a))
		<-time.After(2 * time.Second) // the longest pause of RFC 5227
		require.Zero(t, occupy())
		require.True(t, s.hearQuestion(a.Next(), a), "clients are still served")
		<-time.After(time.Second)
		require.Equal(t, 2, occupy(), "a request and a reply")
		s.hearClaim(otherMAC, a)
		require.NoError(t, s.Announce([]netip.Addr{a}))
		require.Zero(t, occupy())
		require.False(t, s.hearQuestion(a.Next(), a))
	})
}

func TestVacancyCountsOnceAndBriefly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _, a, _ := record()
		for name, spoil := range map[string]func(){
			"used":    func() { require.True(t, s.useVacancy(a)) },
			"old":     func() { <-time.After(vacantFor + 1) },
			"claimed": func() { s.hearClaim(otherMAC, a) },
			"probed":  func() { s.hearQuestion(netip.IPv4Unspecified(), a) },
		} {
			s.vacancies[a] = time.Now()
			spoil()
			require.False(t, s.useVacancy(a), name)
		}
	})
}

// At most one frame is sent for each received one.
func FuzzHear(f *testing.F) {
	s, r, a4, a6 := record()
	neighbour := net.HardwareAddr{2, 0, 0, 0, 0, 2}
	require.NoError(f, s.askARP(netip.MustParseAddr("10.1.0.1"), a4))
	require.NoError(f, s.askNDP(netip.MustParseAddr("fd01::1"), a6))
	require.NoError(f, s.askNDP(netip.IPv6Unspecified(), a6))
	require.NoError(f, s.announceARP(a4, s.ifi.HardwareAddr))
	require.NoError(f, s.announceNDP(a6, s.ifi.HardwareAddr))
	for _, frame := range r.frames {
		f.Add(frame)
	}
	f.Fuzz(func(t *testing.T, frame []byte) {
		for _, hear := range []func([]byte, net.HardwareAddr){s.hearARP, s.hearNDP} {
			r.frames = nil
			hear(frame, neighbour)
			require.LessOrEqual(t, len(r.frames), 1)
		}
	})
}

func TestOnlyNewAddressesAreAdopted(t *testing.T) {
	s, r, kept, gone := record()
	added, ended := kept.Next(), s.adoptions[gone]
	s.hearClaim(otherMAC, kept)
	require.ErrorContains(t, s.SetProxied([]netip.Addr{netip.IPv4Unspecified(), kept, added}), "answer for 0.0.0.0")
	require.True(t, s.HasYielded(kept))
	require.True(t, s.hasEnded(ended))
	require.Equal(t, map[netip.Addr]*adoption{added: s.adoptions[added]}, s.beginAdoptions())
	require.Empty(t, s.beginAdoptions())
	require.False(t, s.hearQuestion(kept, added), "it has not looked yet")
	require.Empty(t, r.frames)
}

func TestEachQuestionGetsItsFirstAnswer(t *testing.T) {
	s, _, a4, a6 := record()
	one, two, other := make(chan net.HardwareAddr, 1), make(chan net.HardwareAddr, 1), make(chan net.HardwareAddr, 1)
	s.questions = map[chan<- net.HardwareAddr]netip.Addr{one: a4, two: a4, other: a6}
	s.answered(a4, otherMAC)
	s.answered(a4, thirdMAC)
	require.Equal(t, []int{1, 1, 0}, []int{len(one), len(two), len(other)})
	require.Equal(t, []net.HardwareAddr{otherMAC, otherMAC}, []net.HardwareAddr{<-one, <-two})
}

func TestNothingRepeatsAfterTheLastAnnouncement(t *testing.T) {
	s, _, a, _ := record()
	s.repeats[a] = 2
	require.True(t, s.announceAgain())
	require.False(t, s.announceAgain())
}

func TestMalformedMessagesAreNotSent(t *testing.T) {
	s, r, a4, a6 := record()
	require.Error(t, s.announce(a4, otherMAC[:5]))
	require.Error(t, s.announce(a6, otherMAC[:5]))
	require.Error(t, s.askNDP(a6, a4))
	require.Empty(t, r.frames)
}
