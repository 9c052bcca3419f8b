//go:build kernels

package steer

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/linux/clsact"
)

// fq drops the copies of packets that have a timestamp. Not every kernel has it.
func TestGuestFQ(t *testing.T) {
	r := newTestbed(t, Config{})
	r.setHeartbeats(t, setFresh, setAlive)
	c := r.carry(t, v4).via
	require.True(t, r.isCarried(t, c, dprtest.ACK))

	eth0 := r.server.Link(t, "eth0")
	fq := netlink.NewFq(netlink.QdiscAttrs{LinkIndex: eth0.Attrs().Index, Parent: netlink.HANDLE_ROOT})
	require.NoError(t, r.server.Netlink().QdiscAdd(fq))
	require.Eventually(t, func() bool { return !r.isCarried(t, c, dprtest.ACK) }, timeout, tick)
	require.Eventually(t, func() bool { return r.logged("eth0 has the qdisc fq") == 1 }, timeout, tick)
	require.NoError(t, r.server.Netlink().QdiscDel(fq))
	require.Eventually(t, func() bool { return r.isCarried(t, c, dprtest.ACK) }, timeout, tick)

	r.mu.Lock()
	defer r.mu.Unlock()
	queueless, err := clsact.Interfaces(r.links.Route, "noqueue")
	require.NoError(t, err)
	require.Contains(t, queueless, r.tunLink.index)
}
