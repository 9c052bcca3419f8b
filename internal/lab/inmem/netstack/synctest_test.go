package netstack

import (
	"context"
	"io"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// Connections work in a bubble, and minutes pass at once.
func TestSynctest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := dprtest.NewNetwork(1)
		defer network.Close()
		var hosts [2]*Host
		for i := range hosts {
			addr := netip.AddrFrom4([4]byte{198, 18, 0, byte(i + 1)})
			wire, err := network.Join(dprtest.Link{Delay: time.Millisecond}, addr)
			require.NoError(t, err)
			hosts[i], err = New(Config{Name: "x", Addrs: []netip.Prefix{netip.PrefixFrom(addr, 16)}, Wire: wire})
			require.NoError(t, err)
			ctx, cancel := context.WithCancel(t.Context())
			done := make(chan error)
			go func() { done <- hosts[i].Run(ctx) }()
			defer func() { cancel(); require.NoError(t, <-done) }()
		}
		ln, err := hosts[0].Listen(80)
		require.NoError(t, err)
		go func() {
			c, err := ln.Accept()
			if err == nil {
				io.Copy(c, c)
				c.Close()
			}
		}()
		c, err := hosts[1].Dial(t.Context(), netip.AddrPort{}, netip.MustParseAddrPort("198.18.0.1:80"))
		require.NoError(t, err)
		for range skip.Size(5, 60) {
			<-time.After(time.Minute)
			_, err = io.WriteString(c, "hello")
			require.NoError(t, err)
			got := make([]byte, 5)
			_, err = io.ReadFull(c, got)
			require.NoError(t, err)
		}
		c.Close()
		ln.Close()
	})
}
