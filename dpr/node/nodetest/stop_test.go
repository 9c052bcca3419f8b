package nodetest_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

const (
	// promptly is the deadline of a stop that nothing should hold up.
	promptly = 5 * time.Second
	// longSilence is longer than that, and than any pause after which a connection might look idle.
	longSilence = 6 * time.Second
	// pollingPause is the pause of a distant client that polls every two seconds, as its server sees it.
	pollingPause = 2150 * time.Millisecond
)

// A stop has two hosts, of which only host1 has a listener. So a client that dials host0 is redirected.
type stop struct {
	*nodetest.Cluster
	t        *testing.T
	log      *logtest.Log
	server   *node.Node
	ln       net.Listener
	dialled  string
	stopping *node.Node
}

func newStop(t *testing.T, dialled, stops int) *stop {
	log := logtest.NewChecked(t, "both hosts")
	cfg := web(t)
	cfg.Logger = log.Logger()
	c := nodetest.New(t, 2, cfg)
	ln, err := c.Node(1).Listen("web")
	require.NoError(t, err)
	require.NoError(t, c.Node(0).WaitReady(within(t, limit)))
	require.Eventually(t, func() bool { return !c.Node(0).Status().Services["web"].Healthy }, limit, poll, "host0 has no server")
	return &stop{Cluster: c, t: t, log: log, server: c.Node(1), ln: ln, dialled: fmt.Sprintf("host%d:80", dialled), stopping: c.Node(stops)}
}

// eachStop runs a test for each role that the stopping host can have for a connection.
func eachStop(t *testing.T, test func(*testing.T, *stop)) {
	runInBubble(t, "entry host", func(t *testing.T) { test(t, newStop(t, 0, 0)) })
	runInBubble(t, "serving host", func(t *testing.T) { test(t, newStop(t, 0, 1)) })
	runInBubble(t, "not redirected", func(t *testing.T) { test(t, newStop(t, 1, 1)) })
}

func (s *stop) serveWrapped(handler http.HandlerFunc) {
	server := &http.Server{Handler: s.server.Wrap(handler), Protocols: new(http.Protocols)}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	go server.Serve(s.ln)
	s.t.Cleanup(func() { server.Close() })
}

func (s *stop) dial(address string) net.Conn {
	c, err := s.Dial(within(s.t, limit), "tcp", address)
	require.NoError(s.t, err)
	require.NoError(s.t, c.SetDeadline(time.Now().Add(limit)))
	s.t.Cleanup(func() { c.Close() })
	return c
}

// newHTTP2Client returns a client that pings each second, so that its connection is never silent.
func (s *stop) newHTTP2Client() *http.Client {
	transport := &http.Transport{DialContext: s.Dial, Protocols: new(http.Protocols), HTTP2: &http.HTTP2Config{SendPingTimeout: time.Second}}
	transport.Protocols.SetUnencryptedHTTP2(true)
	s.t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}

// connect returns both ends of a new connection.
func (s *stop) connect(address string) (client, server net.Conn) {
	client = s.dial(address)
	server, err := s.ln.Accept()
	require.NoError(s.t, err)
	s.t.Cleanup(func() { server.Close() })
	return client, server
}

// begin calls Shutdown in the background.
func (s *stop) begin(deadline time.Duration) <-chan error {
	ended := make(chan error, 1)
	ctx := within(s.t, deadline)
	go func() { ended <- s.stopping.Shutdown(ctx) }()
	return ended
}

// ask sends a request of HTTP/1.1, whose response must have no body.
func ask(t *testing.T, c net.Conn, method, headers string) *http.Response {
	fmt.Fprintf(c, "%s / HTTP/1.1\r\nHost: site\r\n%s\r\n", method, headers)
	response, err := http.ReadResponse(bufio.NewReader(c), nil)
	require.NoError(t, err)
	return response
}

func respondAtOnce(http.ResponseWriter, *http.Request) {}

// readSoon returns the error of a read. It gives up sooner than a peer would give up a host.
func readSoon(c net.Conn) error {
	c.SetReadDeadline(time.Now().Add(time.Second))
	_, err := c.Read(make([]byte, 1))
	return err
}

// The server has sent last, and is then silent, as that of SSH is during a command.
func TestSilenceEndsNoConnection(t *testing.T) {
	eachStop(t, func(t *testing.T, s *stop) {
		s.server.Wrap(nil) // for another service
		client, server := s.connect(s.dialled)
		fmt.Fprint(server, "begun, ")
		ended := s.begin(longSilence + promptly)
		time.Sleep(longSilence)
		require.True(t, os.IsTimeout(readSoon(server)), "the server has seen no end")
		require.Empty(t, ended)

		fmt.Fprint(server, "done")
		require.NoError(t, server.Close())
		require.NoError(t, <-ended, "the client need not close its end")
		got := make([]byte, len("begun, done"))
		_, err := io.ReadFull(client, got)
		require.NoError(t, err)
		require.Equal(t, "begun, done", string(got))
	})
}

func TestShutdownEndsConnectionsAtItsDeadline(t *testing.T) {
	for name, stops := range map[string]int{"entry host": 0, "serving host": 1} {
		runInBubble(t, name, func(t *testing.T) {
			logtest.Expect(t, logtest.StopHeldUp)
			s := newStop(t, 0, stops)
			client, server := s.connect(s.dialled)
			require.ErrorIs(t, <-s.begin(promptly), context.DeadlineExceeded)
			for _, end := range []net.Conn{client, server} {
				err := readSoon(end)
				require.Error(t, err)
				require.False(t, os.IsTimeout(err), "%v hangs", end.LocalAddr())
			}
			require.Regexp(t, logtest.StopHeldUp+".* service=web", s.log.String())
		})
	}
}

func TestShouldCloseNamesOnlyWhatAStopWouldBreak(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newStop(t, 0, 0)
		_, redirected := s.connect("host0:80")
		_, direct := s.connect("host1:80")
		require.False(t, s.server.ShouldClose(redirected))

		ended := s.begin(limit)
		time.Sleep(longSilence)
		require.True(t, s.server.ShouldClose(redirected))
		require.False(t, s.server.ShouldClose(direct))
		require.NoError(t, redirected.Close())
		require.NoError(t, <-ended)
		time.Sleep(longSilence)
		require.False(t, s.server.ShouldClose(redirected), "a later connection may have the same ends")

		require.NoError(t, s.server.Close())
		require.True(t, s.server.ShouldClose(direct))
	})
}

func TestWrapEndsIdleConnections(t *testing.T) {
	eachStop(t, func(t *testing.T, s *stop) {
		s.serveWrapped(respondAtOnce)
		ask(t, s.dial(s.dialled), "GET", "")
		ask(t, s.dial(s.dialled), "GET", "Upgrade: h2c\r\n")
		ask(t, s.dial(s.dialled), "GET", "Upgrade: TLS/1.2\r\n")
		fmt.Fprint(s.dial(s.dialled), "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00") // but no request
		_, err := s.newHTTP2Client().Head("http://" + s.dialled)
		require.NoError(t, err)

		require.NoError(t, <-s.begin(promptly))
	})
}

func TestWrapEndsAnUnusedConnectionBeforeAnyRequest(t *testing.T) {
	eachStop(t, func(t *testing.T, s *stop) {
		s.serveWrapped(respondAtOnce)
		client := s.dial(s.dialled)
		ended := s.begin(promptly)
		_, err := client.Read(make([]byte, 1))
		require.Equal(t, io.EOF, err, "it is closed, and not reset")
		require.NoError(t, <-ended)
	})
}

func TestWrapCutsNoRequest(t *testing.T) {
	eachStop(t, func(t *testing.T, s *stop) {
		s.serveWrapped(func(w http.ResponseWriter, r *http.Request) {
			time.Sleep(longSilence)
			if r.Context().Err() != nil {
				w.WriteHeader(http.StatusServiceUnavailable)
			}
		})
		client := s.dial(s.dialled)
		ended := s.begin(limit)
		first := ask(t, client, "POST", "")
		require.Equal(t, http.StatusOK, first.StatusCode)
		require.False(t, first.Close, "it began before the server knew of the stop")

		time.Sleep(pollingPause)
		second := ask(t, client, "POST", "")
		require.Equal(t, http.StatusOK, second.StatusCode)
		require.True(t, second.Close)
		require.NoError(t, <-ended)
	})
}

// A client of HTTP/2 pauses between its requests.
func TestWrapLeavesBusyClientsToTheGoAway(t *testing.T) {
	eachStop(t, func(t *testing.T, s *stop) {
		clients := make(chan string, 1)
		s.serveWrapped(func(_ http.ResponseWriter, r *http.Request) {
			clients <- r.RemoteAddr
			time.Sleep(longSilence)
		})
		client := s.newHTTP2Client()
		_, err := client.Head("http://" + s.dialled)
		require.NoError(t, err)
		connection := <-clients

		ended := s.begin(limit)
		for range 2 {
			_, err := client.Head("http://" + s.dialled)
			require.NoError(t, err)
			require.Equal(t, connection, <-clients)
			time.Sleep(pollingPause)
		}
		require.Len(t, ended, 1, "the last response has ended the connection")
		require.NoError(t, <-ended)
	})
}

func TestWrapLeavesHijackedConnectionsToTheirOwners(t *testing.T) {
	eachStop(t, func(t *testing.T, s *stop) {
		hijacked := make(chan net.Conn, 2)
		s.serveWrapped(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusSwitchingProtocols)
			c, _, _ := w.(http.Hijacker).Hijack()
			hijacked <- c
		})
		ask(t, s.dial(s.dialled), "GET", "Upgrade: websocket\r\n")
		late := s.dial(s.dialled)
		ended := s.begin(limit)
		time.Sleep(1800 * time.Millisecond)
		require.False(t, ask(t, late, "CONNECT", "").Close)
		runtime.GC() // Wrap must still know of both.

		time.Sleep(longSilence)
		for range 2 {
			c := <-hijacked
			require.True(t, os.IsTimeout(readSoon(c)), "its owner has seen no end")
			require.True(t, s.server.ShouldClose(c))
			require.NoError(t, c.Close())
		}
		require.NoError(t, <-ended)
	})
}

// All groups of Serve share one server, so a peer's stop ends it for all clients.
func TestServeNamesASharedServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const mistake = "all groups share one server"
		logtest.Expect(t, mistake)
		s := newStop(t, 0, 0)
		shared := new(http.Server)
		served := make(chan error, 1)
		go func() {
			served <- s.server.Serve(s.ln, func(group net.Listener) {
				shared.Serve(group)
				shared.Close()
			})
		}()
		ask(t, s.dial("host0:80"), "HEAD", "")
		ask(t, s.dial("host1:80"), "HEAD", "")
		require.NoError(t, <-s.begin(promptly))
		require.ErrorContains(t, <-served, mistake)
		require.Contains(t, s.log.String(), mistake)
	})
}
