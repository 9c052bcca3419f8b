package health

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTCP(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	check := TCP(l.Addr().String())
	require.NoError(t, check(t.Context()))
	require.NoError(t, check(t.Context()))
	l.Close()
	require.Error(t, check(t.Context()))
}

func TestHTTP(t *testing.T) {
	var conns atomic.Int32
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/moved":
			http.Redirect(w, r, "/broken", http.StatusFound)
		case "/broken":
			w.WriteHeader(http.StatusServiceUnavailable)
		case "/bad":
			w.WriteHeader(http.StatusBadRequest)
		case "/endless":
			for r.Context().Err() == nil {
				if _, err := w.Write(make([]byte, 1<<16)); err != nil {
					return
				}
			}
		}
	}))
	server.Config.ConnState = func(_ net.Conn, s http.ConnState) {
		if s == http.StateNew {
			conns.Add(1)
		}
	}
	server.Start()
	defer server.Close()
	for path, want := range map[string]string{"/": "", "/moved": "", "/broken": "status 503", "/bad": "status 400", "/endless": ""} {
		before := conns.Load()
		check := HTTP(server.URL+path, HTTPOptions{})
		_ = check(t.Context())
		err := check(t.Context())
		require.Equal(t, before+2, conns.Load(), "each has a connection of its own")
		if want == "" {
			require.NoError(t, err, path)
		} else {
			require.ErrorContains(t, err, want)
		}
	}
	require.NoError(t, HTTP(server.URL+"/broken", HTTPOptions{Statuses: []int{200, 503}})(t.Context()))
	require.ErrorContains(t, HTTP(server.URL+"/moved", HTTPOptions{Statuses: []int{200}})(t.Context()), "status 302")
	require.Error(t, HTTP("http://127.0.0.1:1/", HTTPOptions{})(t.Context()))
	require.Error(t, HTTP(":", HTTPOptions{})(t.Context()))
	done, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, HTTP(server.URL, HTTPOptions{})(done), context.Canceled)
}

func TestHTTPNeedsAWholeResponse(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Length", r.URL.RawQuery)
		w.WriteHeader(399)
	}))
	defer server.Close()
	require.NoError(t, HTTP(server.URL+"?0", HTTPOptions{})(t.Context()))
	require.ErrorContains(t, HTTP(server.URL+"?1", HTTPOptions{})(t.Context()), "unexpected EOF")
}

func TestSwitchingProtocolsIsNoSuccess(t *testing.T) {
	agent := make(chan string, 1)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		agent <- r.UserAgent()
		w.WriteHeader(http.StatusSwitchingProtocols)
	}))
	defer server.Close()
	require.ErrorContains(t, HTTP(server.URL, HTTPOptions{})(t.Context()), "status 101")
	require.Equal(t, "carom-health", <-agent)
}
