package nlconn

import (
	"io"
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// response encodes a message with its padding.
func response(kind, flags uint16, seq uint32, body ...byte) []byte {
	b := (&Conn{Seq: seq}).encode([]Message{{Kind: kind, Flags: flags, Body: body}})
	return append(b, make([]byte, align(len(b))-len(b))...)
}

func TestResponses(t *testing.T) {
	end := func(kind uint16, errno unix.Errno) []byte {
		return response(kind, 0, 0, native.AppendUint32(nil, -uint32(errno))...)
	}
	a := response(unix.RTM_NEWLINK, 0, 0, 'a')
	b := response(unix.RTM_NEWLINK, 0, 0, 'b')
	second := response(unix.RTM_NEWLINK, 0, 1, 'c')
	stale := response(unix.NLMSG_ERROR, 0, math.MaxUint32)
	done := end(unix.NLMSG_DONE, 0)
	one := []Message{{}}
	dump := []Message{{Flags: unix.NLM_F_DUMP}}
	for name, tt := range map[string]struct {
		requests  []Message
		datagrams [][]byte
		want      [2]string // the bodies for each request
		err       error
	}{
		"out of order":       {[]Message{{}, {}}, [][]byte{second, a}, [2]string{"a", "c"}, nil},
		"one is lost":        {[]Message{{}, {}}, [][]byte{a}, [2]string{"a"}, unix.EAGAIN},
		"stale":              {one, [][]byte{stale, slices.Concat(stale, second, a)}, [2]string{"a"}, nil},
		"acknowledged":       {one, [][]byte{end(unix.NLMSG_ERROR, 0)}, [2]string{}, nil},
		"refused":            {dump, [][]byte{end(unix.NLMSG_ERROR, unix.EPERM)}, [2]string{}, unix.EPERM},
		"short error":        {one, [][]byte{response(unix.NLMSG_ERROR, 0, 0, 0)}, [2]string{}, unix.EBADMSG},
		"short header":       {one, [][]byte{a[:unix.NLMSG_HDRLEN-1]}, [2]string{}, unix.EBADMSG},
		"short body":         {dump, [][]byte{a[:unix.NLMSG_HDRLEN], b, done}, [2]string{}, unix.EBADMSG},
		"length 0":           {one, [][]byte{make([]byte, unix.NLMSG_HDRLEN)}, [2]string{}, unix.EBADMSG},
		"dump in parts":      {dump, [][]byte{slices.Concat(a, b), a, done}, [2]string{"aba"}, nil},
		"dump without end":   {dump, [][]byte{a}, [2]string{"a"}, unix.EAGAIN},
		"dump fails halfway": {dump, [][]byte{a, end(unix.NLMSG_DONE, unix.ENOMEM)}, [2]string{"a"}, unix.ENOMEM},
		"interrupted dump":   {dump, [][]byte{a, response(unix.RTM_NEWLINK, unix.NLM_F_DUMP_INTR, 0), b, done}, [2]string{"a"}, unix.EINTR},
	} {
		fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_NONBLOCK, 0)
		require.NoError(t, err)
		defer unix.Close(fds[0])
		defer unix.Close(fds[1])
		for _, datagram := range tt.datagrams {
			_, err := unix.Write(fds[1], datagram)
			require.NoError(t, err)
		}
		var got [2]string
		err = (&Conn{FD: fds[0]}).Exchange(tt.requests, Slow, func(i int, m Message) error {
			if !m.IsEnd() {
				got[i] += string(m.Body)
			}
			return m.Err()
		})
		require.ErrorIs(t, err, tt.err, name)
		require.Equal(t, tt.want, got, name)
		_, err = unix.Read(fds[0], make([]byte, 1))
		require.ErrorIs(t, err, unix.EAGAIN, "%s: nothing is left for the next exchange", name)
	}
}

func TestWithTheKernel(t *testing.T) {
	c, err := Dial(unix.NETLINK_ROUTE)
	require.NoError(t, err)
	defer c.Close()
	check := func(_ int, m Message) error { return m.Err() }
	require.NoError(t, c.Exchange([]Message{{Kind: unix.NLMSG_NOOP}}, Silent, check))
	nameless := Message{Kind: unix.RTM_GETLINK, Body: make([]byte, unix.SizeofIfInfomsg)}
	flood := slices.Repeat([]Message{nameless}, 8000)
	require.ErrorIs(t, c.Exchange(flood, Silent, check), unix.EINVAL, "neither the requests nor the errors fit the usual buffers")

	loopback := Message{Kind: unix.RTM_GETLINK, Body: AppendAttr(nameless.Body, unix.IFLA_IFNAME, []byte("lo\x00"))}
	var body []byte
	require.Zero(t, testing.AllocsPerRun(10, func() { body, err = c.Get(loopback, Lookup) }))
	require.NoError(t, err)
	require.Equal(t, "lo\x00", string(Find(body[unix.SizeofIfInfomsg:], unix.IFLA_IFNAME)))
}

func FuzzDecode(f *testing.F) {
	f.Add(response(unix.NLMSG_ERROR, 0, 0, 1))
	f.Add([]byte{0, 0, 0, 0})
	f.Add(Nested(1, Attr(2))[:7])
	f.Fuzz(func(t *testing.T, b []byte) {
		b = slices.Clip(b[:min(len(b), 4096)])
		for m := range Messages(b) {
			_ = m.Err()
		}
		Find(b, 1, 2)
		require.Equal(t, string(b), string(Find(Nested(1, Attr(3, b), Attr(2, b)), 1, 2)))
	})
}

func TestInterruptedListsAreRepeated(t *testing.T) {
	errs := []error{netlink.ErrDumpInterrupted, io.EOF, nil}
	_, err := RetryDump(func() ([]int, error) { defer func() { errs = errs[1:] }(); return nil, errs[0] })
	require.ErrorIs(t, err, io.EOF)
}
