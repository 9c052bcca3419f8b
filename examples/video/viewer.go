package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// crowd is how many people want to watch at a time, on average.
	crowd = 15
	// noFavourite means that all films are equally popular.
	noFavourite = -1
)

// An audience is a stream of viewers. Each of them dials a random host for one film, in all clusters at once.
type audience struct {
	clusters []*cluster
	films    []film
	pace     time.Duration // between two files of a film

	favourite atomic.Int32 // the film that three of four viewers choose, or noFavourite
}

func newAudience(films []film, pace time.Duration, clusters ...*cluster) *audience {
	a := &audience{clusters: clusters, films: films, pace: pace}
	a.favourite.Store(noFavourite)
	return a
}

// run lets viewers come until ctx is done.
func (a *audience) run(ctx context.Context) {
	var viewers sync.WaitGroup
	defer viewers.Wait()
	for {
		v := a.chooseFilm()
		at := netip.AddrPortFrom(hostAddr(rand.IntN(hosts)), uint16(firstPort+v))
		for _, c := range a.clusters {
			viewers.Go(func() {
				if err := a.watch(ctx, c, at, v); err != nil && ctx.Err() == nil {
					c.recordFailure(fmt.Errorf("film %d: %w", v+1, err))
				}
			})
		}
		length := a.pace * time.Duration(max(len(a.films[v])-1, 1)) // the playlist takes no time
		select {
		case <-time.After(length / crowd):
		case <-ctx.Done():
			return
		}
	}
}

func (a *audience) chooseFilm() int {
	favourite := int(a.favourite.Load())
	if favourite == noFavourite {
		return rand.IntN(len(a.films))
	}
	if rand.IntN(4) > 0 {
		return favourite
	}
	return (favourite + 1 + rand.IntN(len(a.films)-1)) % len(a.films) // any other
}

// watch plays a film as an HLS player does, and checks the content. To be turned away is no error.
func (a *audience) watch(ctx context.Context, c *cluster, at netip.AddrPort, v int) error {
	client := c.client(at)
	defer client.CloseIdleConnections()
	list, err := get(ctx, client, at, playlist)
	if errors.Is(err, errUnavailable) {
		c.lost.Add(1)
		return nil
	}
	if err != nil {
		return err
	}
	c.admitted.Add(1)
	for line := range strings.Lines(string(list)) {
		name := strings.TrimSpace(line)
		if name == "" || name[0] == '#' {
			continue
		}
		data, err := get(ctx, client, at, name)
		if err != nil {
			return err
		}
		if !bytes.Equal(data, a.films[v][name]) {
			return fmt.Errorf("%s from %v belongs to another film", name, at)
		}
		select {
		case <-time.After(a.pace):
		case <-ctx.Done():
		}
	}
	return nil
}

// errUnavailable says that a host cannot serve a request now.
var errUnavailable = errors.New("unavailable")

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
