package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"
)

// A setup says how the hosts of a cluster work.
type setup struct {
	Films     string // the folder from which hosts in their own processes read the films again
	Placement bool   // hosts copy and delete films
}

type dialer func(ctx context.Context, to netip.AddrPort) (net.Conn, error)

// A starter starts the hosts, and returns a dialer for viewers.
type starter func(ctx context.Context, how setup, films []film) (dial dialer, stop func() error, err error)

// A cluster is three running hosts as their viewers see them.
type cluster struct {
	dial dialer
	stop func() error

	admitted atomic.Int32 // viewers whose film has begun
	lost     atomic.Int32 // viewers who were turned away

	mu     sync.Mutex
	broken []error // why films have broken off
}

// startCluster starts the hosts, and waits until each knows what all others hold, and can send them viewers.
func startCluster(ctx context.Context, start starter, how setup, films []film) (*cluster, error) {
	dial, stop, err := start(ctx, how, films)
	if err != nil {
		return nil, err
	}
	c := &cluster{dial: dial, stop: stop}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for {
		if _, err = c.states(ctx); err == nil {
			return c, nil
		}
		select {
		case <-time.After(period / 4):
		case <-ctx.Done():
			err = fmt.Errorf("%w while the hosts were starting: %w", context.Cause(ctx), err)
			return nil, errors.Join(err, stop())
		}
	}
}

// states asks all hosts what they hold.
func (c *cluster) states(ctx context.Context) (list []state, err error) {
	for i := range hosts {
		at := netip.AddrPortFrom(hostAddr(i), statePort)
		st, err := c.stateAt(ctx, at)
		if err != nil {
			return nil, fmt.Errorf("%v: %w", at, err)
		}
		list = append(list, st)
	}
	return list, nil
}

// stateAt asks one host what it holds.
func (c *cluster) stateAt(ctx context.Context, at netip.AddrPort) (st state, err error) {
	conn, err := c.connect(ctx, at)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	text, err := conn.get(ctx, "")
	if err != nil {
		return nil, err
	}
	err = json.Unmarshal(text, &st)
	return st, err
}

func (c *cluster) recordFailure(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.broken = append(c.broken, err)
}

// failure returns why films have broken off, or nil if none has.
func (c *cluster) failure() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return errors.Join(c.broken...)
}
