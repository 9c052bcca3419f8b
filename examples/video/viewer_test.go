package main

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A slowWriter returns late from each write, as a thread does that a busy machine has preempted.
type slowWriter struct{ net.Conn }

func (w slowWriter) Write(p []byte) (int, error) {
	defer time.Sleep(100 * time.Millisecond)
	return w.Conn.Write(p)
}

// Hosts admit connections, so a viewer who dialled again could be turned away in the middle of a film.
func TestViewerKeepsItsConnection(t *testing.T) {
	f := makeFilm(0)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Write(f[strings.TrimPrefix(r.URL.Path, "/")])
	}))
	defer server.Close()
	at := netip.MustParseAddrPort(server.Listener.Addr().String())

	var dials atomic.Int32
	c := &cluster{dial: func(_ context.Context, to netip.AddrPort) (net.Conn, error) {
		dials.Add(1)
		conn, err := net.Dial("tcp", to.String())
		return slowWriter{conn}, err
	}}
	a := newAudience([]film{f}, 0, c)
	require.NoError(t, a.watch(t.Context(), c, at, 0))
	require.EqualValues(t, 1, dials.Load())

	server.Config.SetKeepAlivesEnabled(false)
	require.ErrorContains(t, a.watch(t.Context(), c, at, 0), "part0.ts", "a film breaks off with its connection")
}
