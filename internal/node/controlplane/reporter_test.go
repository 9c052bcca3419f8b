package controlplane

import (
	"context"
	"net/netip"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/node/spec/spectest"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/lb/policies"
)

// A multihomed kernel has a /24 around each IPv4 address, and no network around IPv6 addresses.
type multihomed struct {
	stub
	absent []netip.Addr
}

func (k *multihomed) MissingAddrs(addrs []netip.Addr) []netip.Addr {
	return slices.DeleteFunc(slices.Clone(addrs), func(a netip.Addr) bool { return !slices.Contains(k.absent, a) })
}

func (*multihomed) OnLinkPrefix(a netip.Addr) (p netip.Prefix) {
	if a.Is4() {
		p, _ = a.Prefix(24)
	}
	return p
}

// configure makes k the kernel of a node, whose service gets the addresses.
func (k *multihomed) configure(t *testing.T, n *ManualRun, addrs ...string) *multihomed {
	n.useSystem(k)
	require.NoError(t, n.reloadServices([]spec.Service{{Name: "web", Ports: spectest.Ports(80, 80), Addrs: spectest.Addrs(addrs...)}}))
	n.loop.refreshOwnReport()
	return k
}

func TestAddressesThatWereNeverThere(t *testing.T) {
	n, k := new(stub).node(t), &multihomed{absent: spectest.Addrs("192.0.2.7", "2001:db8::1")}
	k.configure(t, n, "192.0.2.7", "2001:db8::1")
	require.Equal(t, k.absent[1:], n.Status().Members[0].Frontends, "no neighbour can take over this one")
	require.Equal(t, k.absent, n.Status().Lost)
	require.Equal(t, spectest.Addrs("0.0.0.0", "2001:db8::1"), n.Status().Members[0].Services[0].Frontends, "the second may be routed here")
	require.NoError(t, n.Reload(*n.firstSpec))
	require.Empty(t, n.Status().Lost)
}

func TestHostWithoutItsNodeAddressIsSilent(t *testing.T) {
	n := new(stub).node(t)
	new(multihomed).configure(t, n, "192.0.2.1").absent = spectest.Addrs("192.0.2.1")
	n.loop.refreshOwnReport()
	_, err := reportSocket{nil, n.state}.WriteToUDPAddrPort(nil, spectest.AddrPorts("192.0.2.2:6082")[0])
	require.ErrorIs(t, err, syscall.EADDRNOTAVAIL)
}

// Peers must not take over an address that is only in a host's configuration.
func TestOnlyOwnedAddressesAreReported(t *testing.T) {
	both := spectest.Addrs("192.0.2.1", "192.0.2.77")
	n, link := new(stub).node(t), &multihomed{absent: both[1:]}
	n.useSystem(link)
	n.state.Load().spec.Services[0].Addrs = both
	reported := func() []netip.Addr {
		n.loop.refreshOwnReport()
		return n.table.Members(time.Now())[0].Frontends
	}
	require.Equal(t, both[:1], reported())
	link.absent = nil
	require.Equal(t, both, reported())
	link.absent = both[1:]
	require.NoError(t, n.loop.reporter.report(n.state.Load()))
	require.Equal(t, both, reported(), "it may come back")
}

// runUntilEnd runs a part of a node until the test ends.
func runUntilEnd(t *testing.T, run func(context.Context) error) {
	ended := make(chan error)
	go func() { ended <- run(t.Context()) }()
	t.Cleanup(func() { require.NoError(t, <-ended) })
	synctest.Wait()
}

// Until its first check, only a server that is not strict counts as healthy.
func TestStrictServerAwaitsItsFirstCheck(t *testing.T) {
	withPeer(t, func(t *testing.T, n *ManualRun, s *stub) {
		for _, strict := range []bool{false, true} {
			n.state.Load().spec.Services[0].RefuseIfNoneHealthy = strict
			n.monitor.SetServices(nil) // forgets the verdict
			n.monitor.SetServices(n.state.Load().spec.Services)
			require.NoError(t, n.loop.reporter.report(n.state.Load()))
			require.Equal(t, !strict, n.Status().Services["web"].Healthy)
			require.Equal(t, !strict, n.table.Members(time.Now())[0].Services[0].Healthy)
		}
		s.port = 80
		runUntilEnd(t, n.monitor.Run)
		serveCommands(t, n)
		runUntilEnd(t, n.followHealth)
		require.True(t, n.table.Members(time.Now())[0].Services[0].Healthy)
	})
}

func TestWhyAHostTakesNothingOver(t *testing.T) {
	for name, tt := range map[string]struct {
		isTurnedOff, isDryRun, lacksPrivileges bool
		want                                   status.NoTakeover
	}{
		"it takes over":                  {},
		"turned off":                     {isTurnedOff: true, want: status.TurnedOff},
		"a dry run":                      {isDryRun: true, want: status.InDryRun},
		"turned off, in a dry run":       {isTurnedOff: true, isDryRun: true, want: status.TurnedOff},
		"setuid":                         {lacksPrivileges: true, want: status.LostPrivileges},
		"setuid, in a dry run":           {isDryRun: true, lacksPrivileges: true, want: status.LostPrivileges},
		"setuid, where it is turned off": {isTurnedOff: true, lacksPrivileges: true, want: status.LostPrivileges},
	} {
		sp := spectest.Host()
		sp.NoTakeover = tt.isTurnedOff
		sp.PausesInDryRun = tt.isDryRun
		sp.Services[0].Policy = policies.Stay{}
		n := new(stub).nodeWith(t, sp)
		n.loop.reporter.checkPrivileges = func() platform.PrivilegeLoss { return platform.PrivilegeLoss{StopsTakeovers: tt.lacksPrivileges} }
		n.loop.refreshOwnReport()
		require.Equal(t, tt.want, n.Status().NoTakeover, name)
		require.Equal(t, tt.want != "", n.Status().Members[0].NoTakeover, "%s: its reports", name)
	}
}

// A program that changes its effective user only for a while gets its privileges back.
func TestPrivilegesComeAndGo(t *testing.T) {
	s := new(stub)
	n := s.node(t)
	for _, step := range []struct {
		loss platform.PrivilegeLoss
		logs string
	}{
		{platform.PrivilegeLoss{}, "^$"},
		{platform.PrivilegeLoss{Warning: "some"}, "level=WARN msg=some .*event=privileges-lost"},
		{platform.PrivilegeLoss{Warning: "all", StopsTakeovers: true}, "level=WARN msg=all .*event=privileges-lost"},
		{platform.PrivilegeLoss{Warning: "all", StopsTakeovers: true}, "^$"},
		{platform.PrivilegeLoss{}, "level=INFO .*event=privileges-back"},
	} {
		n.loop.reporter.checkPrivileges = func() platform.PrivilegeLoss { return step.loss }
		n.loop.refreshOwnReport()
		require.Regexp(t, step.logs, s.logged())
		require.Equal(t, step.loss.Warning, n.Status().PrivilegeWarning)
		require.Equal(t, step.loss.StopsTakeovers, n.Status().Members[0].NoTakeover)
	}
}
