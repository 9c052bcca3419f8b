package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"time"
)

// Scenarios with keep-alive use package http. The others do not, since its cost would hide that of the balancers.

// visitorsPage is so long that a client of HTTP/2 ends with a WINDOW_UPDATE, which gets no answer.
var visitorsPage = bytes.Repeat([]byte("x"), 8000)

// visitorsPath stands for the bytes that a real path and TLS add to a request. Without it, HTTP/2 compresses a request
// to the length of a control message, and carom does not see it wait; see docs/POLICIES.md.
const visitorsPath = "articles/distributed-packet-rewriting/figures/cluster.png"

// A visitor sends its requests on one connection, and dials again if the server has closed that.
type visitor struct{ *http.Transport }

func newVisitor(protocol string) visitor {
	t := &http.Transport{Protocols: new(http.Protocols)}
	t.Protocols.SetHTTP1(protocol != "HTTP/2")
	t.Protocols.SetUnencryptedHTTP2(protocol == "HTTP/2")
	return visitor{t}
}

// request is like the function of that name. As a browser does, it repeats a request that has crossed a reload.
func (v visitor) request(ctx context.Context, to netip.AddrPort, entry int, work time.Duration) error {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://%v/%d/%d/%s", to, work, entry, visitorsPath), nil)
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
	if _, err := fmt.Sscanf(r.URL.Path, "/%d/%d", &work, &entry); err == nil {
		s.respond(w, visitorsPage, work, entry)
	}
}

// closeIdle does to the visitors what a reload does.
func (s *slotServer) closeIdle() {
	for c := range s.idle.Range {
		c.(net.Conn).Close()
	}
}
