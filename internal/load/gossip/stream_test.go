package gossip

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"net"
	"runtime"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/auth/keygate"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// streamHeader returns the beginning of an encrypted message of that length.
func streamHeader(length uint32) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{encryptMsg}, length), encryptionVersion)
}

func TestReadMessage(t *testing.T) {
	const hosts = 100
	const most = perStream + hosts*(membersPerHost*perMember+perReport)
	for name, tt := range map[string]struct {
		in   []byte
		want error
	}{
		"short":         {append(streamHeader(3), 7, 7), nil},
		"the longest":   {append(streamHeader(most), make([]byte, most-1)...), nil},
		"too long":      {streamHeader(most + 1), errTooLong},
		"only stated":   {streamHeader(most), reports.ErrTruncated},
		"empty":         {streamHeader(0), reports.ErrMalformed},
		"with padding":  {[]byte{encryptMsg, 0, 0, 0, 3, 0, 7, 7}, reports.ErrKey},
		"not encrypted": {[]byte{6, 0, 0, 0, 3, encryptionVersion, 7, 7}, reports.ErrKey},
		"HTTP":          {[]byte("GET / HTTP/1.1\r\n\r\n"), reports.ErrKey},
	} {
		msg, err := readMessage(iotest.OneByteReader(bytes.NewReader(tt.in)), hosts)
		require.ErrorIs(t, err, tt.want, name)
		require.LessOrEqual(t, cap(msg), 4*len(tt.in)+8192, name)
		if tt.want == nil {
			require.Equal(t, tt.in, msg, name)
		}
		for cut := range min(len(tt.in), 1000) {
			_, err = readMessage(bytes.NewReader(tt.in[:cut]), hosts)
			require.Error(t, err, "%s, cut after %d bytes", name, cut)
		}
	}
}

// Callers that have passed the gate state lengths of 20 MB and more, or a million members in plain text, and send as little as possible.
func TestStatedLengthsOfStreams(t *testing.T) {
	withFiveHosts(t, func(t *testing.T, n *network, hosts []*testHost) {
		one, view, before := hosts[0], hosts[0].states(), hosts[0].g.Stats()
		var memory, after runtime.MemStats
		runtime.ReadMemStats(&memory)
		for i, b := range [][]byte{streamHeader(20 << 20), streamHeader(3_400_000_000), []byte("\x06\x81\xa5Nodes\xce\x00\x10\x00\x00")} {
			from := n.listen(addrOf(90 + i))
			conn, err := keygate.Dial(t.Context(), one.g.loadSecrets()[0], func() (net.Conn, error) { return from.dial(t.Context(), addrOf(1)) })
			require.NoError(t, err)
			_, _ = conn.Write(b)             // the host need not read all of it
			_, _ = io.Copy(io.Discard, conn) // until it hangs up
		}
		runtime.ReadMemStats(&after)
		require.Less(t, after.TotalAlloc-memory.TotalAlloc, uint64(10<<20), "bytes for all of them, and what the hosts do besides")
		require.Equal(t, before.Malformed+2, one.g.Stats().Malformed)
		require.Equal(t, before.Foreign+1, one.g.Stats().Foreign)
		require.Contains(t, one.log.String(), "MaxHosts")
		require.Equal(t, view, one.states())
	})
}

// Strangers hold idle connections, one of them hundreds. Hosts still join, without delay.
func TestSilentStreams(t *testing.T) {
	withFiveHosts(t, func(t *testing.T, n *network, hosts []*testHost) {
		calling, hangUp := context.WithCancel(t.Context())
		call := func(from, times int) {
			s := n.listen(addrOf(from))
			for range times {
				go func() {
					if conn, err := s.dial(calling, addrOf(1)); err == nil {
						<-calling.Done()
						conn.Close()
					}
				}()
			}
		}
		call(100, 300)
		for i := range 2 * maxStreams {
			call(101+i, 1)
		}
		synctest.Wait()
		hosts = append(hosts, startHost(t, n, 6, hostConfig{}))
		within(t, 5*time.Second, func() bool { return agree(hosts, allUp(1, 6)) })
		hangUp()
	})
}

// memberlist responds to a stream that it cannot read. Strangers must not get that far, or they would use up the bytes
// that the host needs for its reports.
func TestStrangersSpendNoBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork()
		host, stranger := startHost(t, n, 1, hostConfig{}), n.listen(addrOf(90))
		synctest.Wait()
		for range 5000 {
			conn, err := stranger.dial(t.Context(), addrOf(1))
			require.NoError(t, err)
			go func() { _, _ = conn.Write(append(streamHeader(40), make([]byte, 39)...)) }()
			_, _ = io.Copy(io.Discard, conn)
		}
		require.True(t, host.g.budget.hasTokens(time.Now()))
		require.NotZero(t, host.g.Stats().Foreign)
	})
}
