package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"time"
)

// patience is how long a viewer waits for a connection, and for each file.
const patience = 20 * time.Second

// errUnavailable says that a host cannot serve a request now.
var errUnavailable = errors.New("unavailable")

// A connection carries all HTTP requests of one viewer. An http.Client would not do, since it dials again when it sees
// fit. Hosts would take that for a new viewer, and nobody would notice a connection that has broken.
type connection struct {
	net.Conn
	to        netip.AddrPort
	responses *bufio.Reader
}

// connect dials a port of a host.
func (c *cluster) connect(ctx context.Context, to netip.AddrPort) (*connection, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	conn, err := c.dial(ctx, to)
	if err != nil {
		return nil, err
	}
	return &connection{Conn: conn, to: to, responses: bufio.NewReader(conn)}, nil
}

// get returns the content of a file. It closes the connection if ctx ends meanwhile.
func (c *connection) get(ctx context.Context, name string) ([]byte, error) {
	stop := context.AfterFunc(ctx, func() { c.Close() })
	defer stop()
	if err := c.SetDeadline(time.Now().Add(patience)); err != nil {
		return nil, err
	}
	request, err := http.NewRequest(http.MethodGet, "http://"+c.to.String()+"/"+name, nil)
	if err != nil {
		return nil, err
	}
	if err := request.Write(c); err != nil {
		return nil, err
	}
	response, err := http.ReadResponse(c.responses, request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	data, err := io.ReadAll(response.Body)
	switch {
	case err != nil:
		return nil, err
	case response.StatusCode == http.StatusServiceUnavailable:
		return nil, fmt.Errorf("%w: %s", errUnavailable, bytes.TrimSpace(data))
	case response.StatusCode != http.StatusOK:
		return nil, fmt.Errorf("%s: %s", response.Status, bytes.TrimSpace(data))
	}
	return data, nil
}
