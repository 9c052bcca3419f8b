package main

import (
	"context"
	"errors"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/internal/lab/inmem"
)

// inMemory starts the hosts in this process.
func inMemory(_ context.Context, how setup, films []film) (dial dialer, stop func() error, err error) {
	c := inmem.New(inmem.PerfectLink)
	viewers, err := c.AddHost("viewers", netip.PrefixFrom(viewersAddr, 24), nil)
	for i := 0; i < hosts && err == nil; i++ {
		time.Sleep(period / hosts) // real hosts do not report in step either
		err = addMemoryHost(c, i, how, films)
	}
	if err != nil {
		return nil, nil, errors.Join(err, c.Close())
	}
	return viewers.DialTCP, c.Close, nil
}

func addMemoryHost(c *inmem.Cluster, i int, how setup, films []film) error {
	h, err := c.AddHost(hostName(i), netip.PrefixFrom(hostAddr(i), 24), nil)
	if err != nil {
		return err
	}
	s := newSite(i, films, how.Placement)
	if s.node, err = c.StartNode(h, s.config(hostAddr(i), clusterKey)); err != nil {
		return err
	}
	c.Go(func(ctx context.Context) error {
		return s.run(ctx, h.ListenTCP)
	})
	return nil
}
