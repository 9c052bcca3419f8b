package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// Scenarios with keep-alive use package http. The others do not, since its cost would hide that of the balancers.

// visitorsPage is so long that a client of HTTP/2 ends with a WINDOW_UPDATE, which gets no answer.
var visitorsPage = bytes.Repeat([]byte("x"), 8000)

// visitorsPath stands for the bytes that a real path and TLS add to a request. Without it, HTTP/2 compresses a request
// to the length of a control message, and carom does not see it wait; see loadrule.MaxControlLen.
const visitorsPath = "articles/distributed-packet-rewriting/figures/cluster.png"

// A visitor sends its requests on one connection, and dials again if the server has closed that.
type visitor struct {
	*http.Transport
	query string // if there is one, the server begins its response at once, as for a download
}

func newVisitor(sc sim.Scenario) visitor {
	t := &http.Transport{Protocols: new(http.Protocols)}
	t.Protocols.SetHTTP1(sc.Protocol != "HTTP/2")
	t.Protocols.SetUnencryptedHTTP2(sc.Protocol == "HTTP/2")
	if sc.Unanswered == "uploads" {
		return visitor{t, "?download"}
	}
	return visitor{t, ""}
}

// request is like the function of that name. As a browser does, it repeats a request that has crossed a reload.
func (v visitor) request(ctx context.Context, to netip.AddrPort, entry int, work time.Duration) error {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://%v/%d/%d/%s", to, work, entry, visitorsPath+v.query), nil)
	if err != nil || v.fetch(r) == nil {
		return err
	}
	return v.fetch(r)
}

func (v visitor) fetch(r *http.Request) error {
	response, err := v.RoundTrip(r)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	if err == nil && !bytes.Equal(page, visitorsPage) {
		return errWrongBytes
	}
	return err
}

// keepWaiting keeps one connection waiting until it fails, or ctx ends; see sim.Scenario.Unanswered.
func keepWaiting(ctx context.Context, to netip.AddrPort, kind string) error {
	cadence.Sleep(ctx, rand.N(3*time.Second))
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", to.String())
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { conn.Close() })
	const head = "POST /wait HTTP/1.1\r\nHost: www.example.org\r\nContent-Length: %d\r\n\r\n"
	if kind == "uploads" {
		for _, err = fmt.Fprintf(conn, head, 1<<30); err == nil; _, err = conn.Write(visitorsPage[:100]) {
			cadence.Sleep(ctx, time.Second/2)
		}
	}
	for responses := bufio.NewReader(conn); err == nil; {
		fmt.Fprintf(conn, head, 0)
		_, err = http.ReadResponse(responses, nil)
	}
	return err
}

// serveVisitors serves both protocols until the listener is closed.
func (s *slotServer) serveVisitors(ln net.Listener) {
	server := &http.Server{Handler: s, Protocols: new(http.Protocols), ConnState: func(c net.Conn, state http.ConnState) {
		if state == http.StateIdle {
			s.idle.Store(c, nil)
		} else {
			s.idle.Delete(c)
		}
	}}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	defer server.Close()
	server.Serve(ln)
}

// ServeHTTP implements http.Handler.
func (s *slotServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var work time.Duration
	var entry int
	if r.URL.RawQuery != "" {
		w.(http.Flusher).Flush()
	}
	if _, err := fmt.Sscanf(r.URL.Path, "/%d/%d", &work, &entry); err == nil {
		s.respond(w, visitorsPage, work, entry)
	} else { // of keepWaiting
		io.Copy(io.Discard, r.Body)
		cadence.Sleep(r.Context(), rand.N(20*time.Second))
	}
}

// closeIdle does to the visitors what a reload does.
func (s *slotServer) closeIdle() {
	for c := range s.idle.Range {
		c.(net.Conn).Close()
	}
}
