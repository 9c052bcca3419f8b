package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/routine/cadence"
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
	dice := rand.New(rand.NewPCG(1, 2)) // Each run has the same viewers.
	for {
		v := a.chooseFilm(dice)
		at := netip.AddrPortFrom(hostAddr(dice.IntN(hosts)), uint16(firstPort+v))
		for _, c := range a.clusters {
			viewers.Go(func() {
				if err := a.watch(ctx, c, at, v); err != nil && ctx.Err() == nil {
					c.recordFailure(fmt.Errorf("film %d from %v: %w", v+1, at, err))
				}
			})
		}
		length := a.pace * time.Duration(max(len(a.films[v])-1, 1)) // the playlist takes no time
		if !cadence.Sleep(ctx, length/crowd) {
			return
		}
	}
}

func (a *audience) chooseFilm(dice *rand.Rand) int {
	favourite := int(a.favourite.Load())
	if favourite == noFavourite {
		return dice.IntN(len(a.films))
	}
	if dice.IntN(4) > 0 {
		return favourite
	}
	return (favourite + 1 + dice.IntN(len(a.films)-1)) % len(a.films) // any other
}

// watch plays a film as an HLS player does, and checks the content. To be turned away is no error.
func (a *audience) watch(ctx context.Context, c *cluster, at netip.AddrPort, v int) error {
	conn, err := c.connect(ctx, at)
	if err != nil {
		return err
	}
	defer conn.Close()
	list, err := conn.get(ctx, playlist)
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
		data, err := conn.get(ctx, name)
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		if !bytes.Equal(data, a.films[v][name]) {
			return fmt.Errorf("%s belongs to another film", name)
		}
		if !cadence.Sleep(ctx, a.pace) {
			return ctx.Err()
		}
	}
	return nil
}
