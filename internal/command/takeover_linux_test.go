package command

import (
	"net"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// call runs the program in the host until it ends, and returns what it prints.
func (h *siteHost) call(args string) (string, error) {
	cmd := exec.Command("/proc/self/exe")
	cmd.Env = append(os.Environ(), childVariable+"="+args)
	return h.Run(cmd)
}

// mustCall returns what the program prints, without errors.
func (h *siteHost) mustCall(args string) string {
	h.t.Helper()
	out, err := h.call(args)
	require.NoError(h.t, err, "%s: %s", args, out)
	return out
}

// restart switches a host off and on again, without a server.
func (s *site) restart(h *siteHost) {
	h.t.Helper()
	eth0, err := h.Netlink().LinkByName("eth0")
	require.NoError(h.t, err)
	port := lab.Port{MAC: eth0.Attrs().HardwareAddr}
	require.NoError(h.t, s.lab.PowerOff(h.Host))
	h.Host, err = s.lab.AddHostWithPorts(h.Name(), port)
	require.NoError(h.t, err)
	h.local = httpClient(h.Host)
}

// After a reboot, a host with a guard does not reset unknown connections. Once its router runs, and no peer has
// them, it does.
func TestGuard(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	a := s.hosts[0]
	settings := a.settings("") + keys
	before, err := s.client.DialContext(t.Context(), "tcp", netip.AddrPortFrom(a.Addr4(), 80).String())
	require.NoError(t, err)
	defer before.Close()
	addr4, addr6 := a.Addr4(), a.Addr6()
	s.restart(a)
	require.NoError(t, os.WriteFile(a.config, []byte("addr: late0\nservices: {port: 1-6000}"), 0o600))
	a.mustCall("guard --timeout 1h --config " + a.config)
	eth0, err := a.Netlink().LinkByName("eth0")
	require.NoError(t, err)
	require.NoError(t, a.Netlink().AddrAdd(eth0, &netlink.Addr{IPNet: &net.IPNet{IP: addr4.AsSlice(), Mask: net.CIDRMask(24, 32)}}))
	require.NoError(t, a.Netlink().AddrAdd(eth0, &netlink.Addr{IPNet: &net.IPNet{IP: addr6.AsSlice(), Mask: net.CIDRMask(64, 128)}, Flags: unix.IFA_F_NODAD}))
	startAt(a, skip.Without(t, "nginx"), addr4)

	_, err = before.Write([]byte("GET / HTTP/1.1\r\n"))
	require.NoError(t, err)
	body, err := get(httpClient(s.client), netip.AddrPortFrom(addr4, 80), "/") // a reset would have come before
	require.NoError(t, err)
	require.Equal(t, "a", body)
	require.NoError(t, before.SetReadDeadline(time.Now().Add(time.Millisecond)))
	_, err = before.Read(make([]byte, 1))
	require.ErrorIs(t, err, os.ErrDeadlineExceeded, "no reset")

	s.hosts[1].run(s.hosts[1].settings("") + keys)
	a.run(settings)
	require.NoError(t, before.SetReadDeadline(time.Now().Add(limit)))
	_, err = before.Read(make([]byte, 1))
	require.ErrorIs(t, err, unix.ECONNRESET)
	a.stop()
	a.mustCall("remove --config " + a.config)
}

// powerOffEntryHost requires that a connection survives its entry host: another takes over the address, and says so.
func (c *cluster) powerOffEntryHost() {
	t, a := c.t, c.hosts[0]
	require.NoError(t, c.lab.PowerOff(a.Host))
	began := time.Now()
	c.requireConnsAlive("its entry host is dead")
	t.Logf("the connection goes on after %v", time.Since(began).Round(10*time.Millisecond))
	for _, h := range c.hosts[1:] {
		require.Eventually(t, func() bool {
			s, err := h.cluster()
			return err == nil && slices.ContainsFunc(s.Addresses, func(at inspect.Address) bool { return at.Owner == "a" && at.By != "a" && at.By != "" })
		}, limit, 10*time.Millisecond, "%s knows the standby", h.Name())
	}
	takeovers := 0.0
	for _, h := range c.hosts[1:] {
		m, err := h.metrics()
		require.NoError(t, err)
		takeovers += m["carom_takeovers"]
	}
	require.Equal(t, 1.0, takeovers)
	body, err := get(httpClient(c.client), netip.AddrPortFrom(a.Addr4(), 80), "/")
	require.NoError(t, err)
	require.NotEqual(t, "a", body)
}
