package httpload_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/httpload"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
)

// A site is two hosts in memory. Their servers hold each request for a second, and answer with their number.
type site struct {
	*nodetest.Cluster
	t *testing.T
}

func onlyHTTP2() *http.Protocols {
	var p http.Protocols
	p.SetUnencryptedHTTP2(true)
	return &p
}

func newSite(t *testing.T, persistence time.Duration, isWrapped bool) site {
	web := node.Service{Name: "web", Port: 80, Persistence: persistence}
	s := site{nodetest.New(t, 2, node.Config{Services: []node.Service{web}}), t}
	for i := range 2 {
		var handler http.Handler = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			time.Sleep(time.Second)
			fmt.Fprint(w, i)
		})
		if isWrapped {
			cfg := s.Config(i)
			cfg.Services = []node.Service{web}
			handler = httpload.Wrap(&cfg.Services[0], handler)
			require.NoError(t, s.Node(i).Reconfigure(cfg))
		}
		ln, err := s.Node(i).Listen("web")
		require.NoError(t, err)
		server := &http.Server{Handler: handler, Protocols: onlyHTTP2()}
		go server.Serve(ln)
		t.Cleanup(func() { server.Close() })
	}
	s.WaitReady()
	return s
}

// newClientOfFirstHost returns a client that the first host serves if both are idle, also if a hash places it.
func (s site) newClientOfFirstHost() *nodetest.Client {
	for {
		client := s.NewClient()
		before := s.Node(0).Status().Services["web"].RedirectedOut
		conn, err := client.Dial(s.t.Context(), "tcp", fmt.Sprint(s.Config(0).Addr, ":80"))
		require.NoError(s.t, err)
		conn.Close()
		time.Sleep(time.Second)
		if s.Node(0).Status().Services["web"].RedirectedOut == before {
			return client
		}
	}
}

// post sends ten requests a second to the first host, from one client, and calls event after the first second. It
// returns how many requests the second host has served, and how often the client has dialled.
func (s site) post(event func()) (byPeer, dials int64) {
	var served, dialled atomic.Int64
	from := s.newClientOfFirstHost()
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		dialled.Add(1)
		return from.Dial(ctx, network, address)
	}
	client := http.Client{Transport: &http.Transport{Protocols: onlyHTTP2(), DialContext: dial}}
	defer client.CloseIdleConnections()
	var requests sync.WaitGroup
	for i := range 60 {
		if i == 10 {
			event()
		}
		requests.Go(func() {
			response, err := client.Post(fmt.Sprint("http://", s.Config(0).Addr), "text/plain", strings.NewReader("order"))
			if !assert.NoError(s.t, err) {
				return
			}
			defer response.Body.Close()
			var host int64
			_, err = fmt.Fscan(response.Body, &host)
			assert.NoError(s.t, err)
			served.Add(host)
		})
		time.Sleep(100 * time.Millisecond)
	}
	requests.Wait()
	return served.Load(), dialled.Load()
}

func TestLastingConnectionsMove(t *testing.T) {
	for name, tt := range map[string]struct {
		persistence      time.Duration
		drain            node.Drain
		isWrapped, moves bool
	}{
		"the control":                       {drain: node.StopServing},
		"from a busy host":                  {isWrapped: true, moves: true},
		"not a bound client":                {isWrapped: true, persistence: time.Minute},
		"not a bound client in a drain":     {isWrapped: true, persistence: time.Minute, drain: node.StopServing},
		"a bound client, in a forced drain": {isWrapped: true, persistence: time.Minute, drain: node.StopServing | node.MoveBoundClients, moves: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSite(t, tt.persistence, tt.isWrapped)
				byPeer, dials := s.post(func() { s.Node(0).Drain(tt.drain) })
				require.Equal(t, tt.moves, byPeer > 0, byPeer)
				require.Equal(t, tt.moves, dials > 1, dials)
			})
		})
	}
}

func TestWithoutARouter(t *testing.T) {
	var web node.Service
	recorder := httptest.NewRecorder()
	handler := httpload.Wrap(&web, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		require.Same(t, recorder, w, "the writer keeps all its methods")
		require.Equal(t, 1, web.Load())
		panic(http.ErrAbortHandler)
	}))
	require.Panics(t, func() { handler.ServeHTTP(recorder, httptest.NewRequest("GET", "/", nil)) })
	require.Empty(t, recorder.Header())
	require.Zero(t, web.Load())
}
