package network

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

// While changes are watched, results come from the cache, and are as right as the kernel's.
func TestWhichNotificationsAreRelevant(t *testing.T) {
	t.Parallel()
	h := addBareHost(t, lab.NewForTest(t), "a", "192.0.2.1/24")
	n, peer := h.open(t, "192.0.2.1"), ips("192.0.2.2")[0]
	n.setWatching(true)
	// concerns makes a change, and reports whether its first notification in a group concerns the router.
	concerns := func(group uint, change func()) bool {
		var notifications *nl.NetlinkSocket
		require.NoError(t, h.Do(func() (err error) { notifications, err = nl.Subscribe(unix.NETLINK_ROUTE, group); return err }))
		defer notifications.Close()
		change()
		relevant, err := n.receiveNotifications(notifications)
		require.NoError(t, err)
		return relevant
	}
	route := func(to string) func() { return func() { h.route(t, to, "192.0.2.254") } }
	known := func() Route {
		r, ok := n.RouteTo(peer)
		require.True(t, ok)
		return r
	}

	before := known()
	require.False(t, concerns(unix.RTNLGRP_IPV4_ROUTE, route("10.1.0.0/16")))
	require.Same(t, before.Link, known().Link, "the kernel was not asked again")
	require.True(t, concerns(unix.RTNLGRP_IPV4_ROUTE, route("0.0.0.0/0")))
	require.True(t, known().OnLink)
	require.True(t, concerns(unix.RTNLGRP_IPV4_ROUTE, route("192.0.2.0/30")))
	require.False(t, known().OnLink)

	require.False(t, concerns(unix.RTNLGRP_LINK, func() { require.NoError(t, h.SetMTU("lo", 9000)) }))
	require.True(t, concerns(unix.RTNLGRP_LINK, func() { require.NoError(t, h.SetMTU("eth0", 1400)) }))
	require.Equal(t, 1400, known().MTU)

	require.Empty(t, n.MissingAddrs(ips("192.0.2.1")))
	require.True(t, concerns(unix.RTNLGRP_IPV4_IFADDR, func() { h.change(t, (*netlink.Handle).AddrDel, "192.0.2.1/24") }))
	require.Len(t, n.MissingAddrs(ips("192.0.2.1")), 1)
}
