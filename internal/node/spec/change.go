package spec

import (
	"errors"
	"fmt"
	"slices"

	"github.com/carom-dpr/carom/internal/util/setting"
)

// ErrPortBusy means that a port cannot move to another service, since it has redirected connections. It ends a sentence.
var ErrPortBusy = errors.New("connections on peers")

// FindObstacle returns why no router can run with this configuration, or nil. The obstacles are a missing address, a
// loopback address, and a service with port 0. They do not make the configuration invalid, since the host can still
// serve alone, as in a test or on a laptop.
func (c *Spec) FindObstacle() error {
	var err error
	portless := slices.IndexFunc(c.Services, func(s Service) bool { return s.FirstPort() == 0 })
	switch {
	case c.AddrErr != nil:
		err = setting.Errorf("Addr", "is missing, and %w: give the unicast address at which peers reach this host", c.AddrErr)
	case c.Addr.IsLoopback():
		err = setting.Errorf("Addr", "%v is a loopback address: give the unicast address at which peers reach this host", c.Addr)
	case portless >= 0:
		field := setting.Item("Services", portless) + ".Port"
		err = fmt.Errorf("service %q: %w", c.Services[portless].Name, setting.Errorf(field, "is 0: give the port that clients dial"))
	default:
		return nil
	}
	return fmt.Errorf("node: %w", err)
}

// Inherit copies what a reload keeps from the Spec that this one is to replace. The old Transport stays if both have one. The
// old ID stays if both have the default, since DHCP may have renamed the host meanwhile.
func (c *Spec) Inherit(old *Spec) {
	if c.HasDefaultID && old.HasDefaultID {
		c.ID = old.ID
	}
	c.Program = old.Program
	if c.Transport != nil && old.Transport != nil {
		c.Transport = old.Transport
	}
}

// ValidateChange returns an error if a running node cannot switch from the old specification to this one.
func (c *Spec) ValidateChange(old *Spec) error {
	before := *old
	if old.AddrErr != nil { // The old address was a placeholder that no router has used, so it may change.
		before.Addr = c.Addr
	}
	now := c.listFixed()
	for i, was := range before.listFixed() {
		if fmt.Sprint(was.value) != fmt.Sprint(now[i].value) {
			return setting.Errorf(was.field, "cannot change from %v to %v while the node runs: restart it", was.value, now[i].value)
		}
	}
	return c.validateKeyChange(old)
}

// DescribeFixed returns the settings that only a restart can change, as a text. If the texts of two configurations differ,
// the change needs a restart, unless the new one merely omits Addr. If they are equal, a reload may still fail for another
// reason. The text has no secret.
func (c *Spec) DescribeFixed() string { return fmt.Sprint(c.listFixed()) }

// A fixedSetting is one that only a restart can change.
type fixedSetting struct {
	field string // its name in node.Config
	value any    // compared as it prints
}

// listFixed returns the settings that only a restart can change. TestEachFieldOfConfig of package node fails if a new
// setting is missing here.
func (c *Spec) listFixed() []fixedSetting {
	transport := "broadcast"
	if c.Transport != nil {
		transport = "custom"
	}
	tun := "none"
	if c.TUN != nil {
		tun = c.TUN.Name()
	}
	return []fixedSetting{
		{"Addr", c.Addr},
		{"ID", c.ID},
		{"Cluster", c.Cluster},
		{"Transport", transport},
		{"Period", c.Period},
		{"TunnelPort", c.TunnelPort},
		{"ReportPort", c.ReportPort},
		{"Interface", c.Interface},
		{"Interfaces", c.Interfaces},
		{"Datapath", c.Datapath},
		{"TUN", tun},
		{"ForwardingMode", c.ForwardingMode},
		{"NoPathCheck", c.NoPathCheck},
		{"MaxFlows", c.MaxFlows},
		{"SYNRate", c.SYNRate},
		{"Pin", c.Pin},
		{"NoTakeover", c.NoTakeover},
		{"TakeoverLimit", c.TakeoverLimit},
	}
}

// validateKeyChange returns an error unless a running cluster can switch from the old keys to these one host at
// a time. For that, this host and those that still have the old keys must accept each other's messages.
func (c *Spec) validateKeyChange(old *Spec) error {
	if !old.Keyring.Accepts(c.Keyring) || !c.Keyring.Accepts(old.Keyring) {
		return setting.Errorf("Keys", "cannot switch to another first key in one step, which would cut off the hosts that have not switched yet: "+
			"add the new key after the old one on all hosts, then put it first on all, then remove the old one")
	}
	return nil
}
