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
func record() (s *Speaker, r *recorder, a4, a6 netip.Addr) {
	r, a4, a6 = new(recorder), netip.MustParseAddr("10.1.0.2"), netip.MustParseAddr("fd01::2")
	return &Speaker{
		ifi: &net.Interface{HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 1}},
		arp: r, ndp: r, again: make(chan struct{}, 1),
		answers: map[netip.Addr]bool{a4: true, a6: true}, repeats: map[netip.Addr]int{},
	}, r, a4, a6
}

// Announcements are repeated, but stop when the owner is back.
func TestAnnouncementsAreRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, r, a4, a6 := record()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go s.repeat(ctx)
		require.NoError(t, s.Announce([]netip.Addr{a6}))
		<-time.After(2 * time.Second)
		synctest.Wait() // also orders the reads below after the writes
		require.Len(t, r.frames, 3, "one a second, as in RFC 4861")
		require.Empty(t, s.repeats)
		for _, owner := range []func(){
			func() { s.asks(netip.IPv4Unspecified(), a4) },
			func() { s.has(net.HardwareAddr{2, 0, 0, 0, 0, 2}, a4) },
		} {
			r.frames = nil
			require.NoError(t, s.Announce([]netip.Addr{a4}))
			owner()
			<-time.After(time.Hour)
			synctest.Wait() // also orders the reads below after the writes
			require.Len(t, r.frames, 2, "a request and a reply")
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

func TestOnlyNewAddressesAreAnnounced(t *testing.T) {
	s, r, kept, dropped := record()
	s.tapped, s.repeats = idleProtocol, map[netip.Addr]int{kept: 1, dropped: 1}
	added := kept.Next()
	require.ErrorContains(t, s.Answer([]netip.Addr{netip.IPv4Unspecified(), kept, added}), "answer for 0.0.0.0")
	require.Equal(t, map[netip.Addr]bool{kept: true, added: true}, s.answers)
	require.Equal(t, map[netip.Addr]int{kept: 1, added: announcements - 1}, s.repeats)
	require.Len(t, r.frames, 2, "a request and a reply")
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
