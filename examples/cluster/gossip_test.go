//go:build gossip

package main

import (
	"fmt"
	"io"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
)

// Hosts find each other by gossip, and clients find the hosts by the cluster's name.
func TestGossipAndDNS(t *testing.T) {
	for _, network := range []string{"memory", "kernel"} {
		t.Run(network, func(t *testing.T) {
			if network == "kernel" {
				lab.Require(t)
			}
			n := requests()
			r := runCluster(t, perfectLink, "-net="+network, "-gossip=memberlist", "-dns", fmt.Sprint("-requests=", n))
			requireBalanced(t, r, n)
			for _, h := range r.Hosts {
				require.InDelta(t, n/4, h.Dialled, float64(n)/8, "answers name all hosts")
			}
		})
	}
}

func TestDNSExcludesEntryOne(t *testing.T) {
	_, err := parseOptions([]string{"-entry=one", "-dns"}, io.Discard)
	require.ErrorContains(t, err, "-entry one is for clients that do not")
}
