package field

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
)

// A server begins with a line that has its host's name. Then it returns all that it gets, unless the
// first byte is quit: then it closes the connection.
const quit = 0

// startServer serves port 80 at all addresses until the test ends.
func (h *host) startServer() {
	h.t.Helper()
	ln, err := h.Listen("tcp", ":80")
	require.NoError(h.t, err)
	var serving sync.WaitGroup
	h.t.Cleanup(func() {
		ln.Close()
		serving.Wait()
	})
	serving.Go(func() {
		for {
			c, err := ln.Accept()
			if err != nil {
				return
			}
			serving.Go(func() { h.serveConnection(c) })
		}
	})
}

func (h *host) serveConnection(c net.Conn) {
	defer c.Close()
	defer context.AfterFunc(h.t.Context(), func() { c.Close() })()
	fmt.Fprintln(c, h.Name())
	in := bufio.NewReader(c)
	if first, err := in.Peek(1); err == nil && first[0] != quit {
		_, _ = io.Copy(c, struct{ io.Reader }{in}) // errors show at the client
	}
}

// A connection is the client's end of one.
type connection struct {
	net.Conn
	dialled, server string // the names of hosts
}

// patience is how long a client waits before its connection counts as hung. It is far longer than any
// pause that carom may cause, and shorter than TIME_WAIT.
const patience = 25 * time.Second

// dial connects the client to a host.
func (s *site) dial(to *host) (*connection, error) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	conn, err := s.client.DialContext(ctx, "tcp", netip.AddrPortFrom(to.Addr4(), 80).String())
	if err != nil {
		return nil, err
	}
	_ = conn.SetDeadline(time.Now().Add(patience))
	name, err := bufio.NewReader(conn).ReadString('\n')
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return &connection{conn, to.Name(), strings.TrimSpace(name)}, nil
}

// exchange sends several full-size segments, and compares what comes back.
func (c *connection) exchange() error {
	sent, got := make([]byte, 20_000), make([]byte, 20_000)
	rand.Read(sent)
	sent[0] = quit + 1
	_ = c.SetDeadline(time.Now().Add(patience))
	_, err := c.Write(sent)
	if err == nil {
		_, err = io.ReadFull(c, got)
	}
	if err == nil && !bytes.Equal(sent, got) {
		err = errors.New("the data has changed on its way")
	}
	if err != nil {
		return fmt.Errorf("dialled at %s and served by %s: %w", c.dialled, c.server, err)
	}
	return nil
}

// closeByServer makes the server close a new connection first, so that its end stays in TIME_WAIT.
func (c *connection) closeByServer() error {
	defer c.Close()
	if _, err := c.Write([]byte{quit}); err != nil {
		return err
	}
	_, err := io.Copy(io.Discard, c)
	return err
}

// dialMany makes at least n connections to a host, one after the other, and uses each. None may fail. With
// routers a quarter of n must be redirected, and in the control none.
func (s *site) dialMany(to *host, n int, use func(*connection) error) {
	s.t.Helper()
	served, made := map[string]int{}, 0
	dialOne := func() {
		c, err := s.dial(to)
		require.NoError(s.t, err, "after %d connections, which were served by %v", made, served)
		require.NoError(s.t, use(c))
		served[c.server]++
		made++
	}
	for range n {
		dialOne()
	}
	// Before Linux 5.15 a router counts only twice a second, so a whole burst may stay at one host.
	for !s.control && made-served[to.Name()] < n/4 {
		require.Less(s.t, made, 3*n, "too few connections are redirected: %v", served)
		time.Sleep(200 * time.Millisecond)
		dialOne()
	}
	s.t.Logf("%d of %d connections to %s were redirected: %v", made-served[to.Name()], made, to.Name(), served)
	require.False(s.t, s.control && served[to.Name()] < made, "without routers")
}

// hold is a use for dialMany: the connection stays open, and must work until the situation ends.
func (s *site) hold(c *connection) error {
	s.held = append(s.held, c)
	s.t.Cleanup(func() { c.Close() })
	return c.exchange()
}

// underLoad calls f while all held connections exchange data, and while new ones come and go at each host.
// None may fail.
func (s *site) underLoad(f func()) {
	s.t.Helper()
	ctx, stop := context.WithCancel(s.t.Context())
	errs := make([]error, len(s.held)+len(s.hosts))
	var clients sync.WaitGroup
	repeat := func(i int, work func() error) {
		clients.Go(func() {
			for errs[i] = work(); errs[i] == nil && ctx.Err() == nil; errs[i] = work() {
				time.Sleep(500 * time.Millisecond)
			}
		})
	}
	for i, c := range s.held {
		repeat(i, c.exchange)
	}
	for i, h := range s.hosts {
		repeat(len(s.held)+i, func() error {
			c, err := s.dial(h)
			if err != nil {
				return err
			}
			defer c.Close()
			return c.exchange()
		})
	}
	defer func() {
		stop()
		clients.Wait()
		require.NoError(s.t, errors.Join(errs...))
	}()
	f()
}
