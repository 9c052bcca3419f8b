package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

type dialer func(ctx context.Context, to netip.AddrPort) (net.Conn, error)

// An audience is a group of viewers. Each watches one film after another, from random hosts.
type audience struct {
	dial  dialer
	addrs []netip.Addr
	films []film
	pace  time.Duration // between two files, on average

	favourite atomic.Int32 // the film that three of four viewers choose; -1 for none
	watched   atomic.Int32
	mu        sync.Mutex
	failed    []error
}

// run runs n viewers until ctx is done.
func (a *audience) run(ctx context.Context, n int) {
	var all sync.WaitGroup
	for range n {
		all.Go(func() {
			for ctx.Err() == nil {
				v := rand.IntN(len(a.films))
				if f := int(a.favourite.Load()); f >= 0 && rand.IntN(4) > 0 {
					v = f
				}
				err := a.watch(ctx, v)
				switch {
				case ctx.Err() != nil:
				case err != nil:
					a.recordFailure(fmt.Errorf("film %d: %w", v+1, err))
				default:
					a.watched.Add(1)
				}
			}
		})
	}
	all.Wait()
}

func (a *audience) recordFailure(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.failed = append(a.failed, err)
}

func (a *audience) failures() []error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.failed
}

// client returns an HTTP client that always connects to this port of a host.
func (a *audience) client(at netip.AddrPort) *http.Client {
	return &http.Client{Timeout: fileTimeout, Transport: &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return a.dial(ctx, at) },
	}}
}

// fileTimeout is how long a viewer waits for a file.
const fileTimeout = 20 * time.Second

// watch plays a film from any host, as an HLS player does, and checks the content.
func (a *audience) watch(ctx context.Context, v int) error {
	at := netip.AddrPortFrom(a.addrs[rand.IntN(len(a.addrs))], uint16(firstPort+v))
	c := a.client(at)
	defer c.CloseIdleConnections()
	list, err := get(ctx, c, at, playlist)
	if err != nil {
		return err
	}
	for line := range strings.Lines(string(list)) {
		name := strings.TrimSpace(line)
		if name == "" || name[0] == '#' {
			continue
		}
		data, err := get(ctx, c, at, name)
		if err != nil {
			return err
		}
		if !bytes.Equal(data, a.films[v][name]) {
			return fmt.Errorf("%s from %v belongs to another film", name, at)
		}
		select {
		case <-time.After(a.pace/2 + rand.N(a.pace)):
		case <-ctx.Done():
		}
	}
	return nil
}

func get(ctx context.Context, c *http.Client, at netip.AddrPort, name string) ([]byte, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+at.String()+"/"+name, nil)
	if err != nil {
		return nil, err
	}
	response, err := c.Do(r)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	data, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", response.Status, bytes.TrimSpace(data))
	}
	return data, err
}
