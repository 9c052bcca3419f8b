package spec

import (
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/carom-dpr/carom/internal/input/setting"
)

// ErrPortBusy means that a port cannot move to another service, since it has redirected connections. It ends a sentence.
var ErrPortBusy = errors.New("connections on peers")

// FindObstacle returns why no router can run with this configuration, or nil. The obstacles are a missing address, a
// loopback address, and a service with port 0. They do not make the configuration invalid, since the host can still
// serve alone, as in a test or on a laptop.
func (sp *Spec) FindObstacle() error {
	var err error
	portless := slices.IndexFunc(sp.Services, func(s Service) bool { return s.FirstPort() == 0 })
	switch {
	case sp.AddrErr != nil:
		err = setting.Errorf("Addr", "is missing, and %w: give the unicast address at which peers reach this host", sp.AddrErr)
	case sp.Addr.IsLoopback():
		err = setting.Errorf("Addr", "%v is a loopback address: give the unicast address at which peers reach this host", sp.Addr)
	case portless >= 0:
		field := setting.Item("Services", portless) + ".Port"
		err = fmt.Errorf("service %q: %w", sp.Services[portless].Name, setting.Errorf(field, "is 0: give the port that clients dial"))
	default:
		return nil
	}
	return fmt.Errorf("node: %w", err)
}

// Inherit copies what a reload keeps from the Spec that this one is to replace. The old Transport stays if both have one. The
// old ID stays if both have the default, since DHCP may have renamed the host meanwhile.
func (sp *Spec) Inherit(old *Spec) {
	if sp.HasDefaultID && old.HasDefaultID {
		sp.ID = old.ID
	}
	sp.Program = old.Program
	if sp.Transport != nil && old.Transport != nil {
		sp.Transport = old.Transport
	}
}

// ValidateChange returns an error if a running node cannot switch from the old specification to this one.
func (sp *Spec) ValidateChange(old *Spec) error {
	before := *old
	if old.AddrErr != nil { // The old address was a placeholder that no router has used, so it may change.
		before.Addr = sp.Addr
	}
	now := sp.listFixed()
	for i, was := range before.listFixed() {
		if fmt.Sprint(was.value) != fmt.Sprint(now[i].value) {
			return setting.Errorf(was.field, "cannot change from %v to %v while the node runs: restart it", was.value, now[i].value)
		}
	}
	// A cluster changes its keys one host at a time. So this host and those with the old keys must accept each other's messages.
	if !old.Keyring.Accepts(sp.Keyring) || !sp.Keyring.Accepts(old.Keyring) {
		return setting.Errorf("Keys", "cannot switch to another first key in one step, which would cut off the hosts that have not switched yet: "+
			"add the new key after the old one on all hosts, then put it first on all, then remove the old one")
	}
	return nil
}

// DescribeFixed returns the settings that only a restart can change, as a text. If the texts of two configurations differ,
// the change needs a restart, unless the new one merely omits Addr. If they are equal, a reload may still fail for another
// reason. The text has no secret.
func (sp *Spec) DescribeFixed() string { return fmt.Sprint(sp.listFixed()) }

// A fixedSetting is one that only a restart can change.
type fixedSetting struct {
	field string // its name in node.Config or CommandSettings
	value any    // compared as it prints
}

// listFixed returns the settings that only a restart can change. TestEachFieldOfConfig of package node fails if a new
// setting is missing here, and so does TestDocumentedRestarts of package config.
func (sp *Spec) listFixed() []fixedSetting {
	transport := "broadcast"
	if sp.Transport != nil {
		transport = "custom"
	}
	takeovers := "taking over" // The file and the Config spell this setting with opposite booleans.
	if sp.NoTakeover {
		takeovers = "not taking over"
	}
	tun := "none"
	if sp.TUN != nil {
		tun = sp.TUN.Name()
	}
	return []fixedSetting{
		{"Addr", sp.Addr},
		{"ID", sp.ID},
		{"Cluster", sp.Cluster},
		{"Transport", transport},
		{"Period", sp.Period},
		{"TunnelPort", sp.TunnelPort},
		{"ReportPort", sp.ReportPort},
		{"Interface", sp.Interface},
		{"Interfaces", sp.Interfaces},
		{"Datapath", sp.Datapath},
		{"TUN", tun},
		{"ForwardingMode", sp.ForwardingMode},
		{"NoPathCheck", sp.NoPathCheck},
		{"MaxFlows", sp.MaxFlows},
		{"SYNRate", sp.SYNRate},
		{"Pin", sp.Pin},
		{"NoTakeover", takeovers},
		{"TakeoverLimit", sp.TakeoverLimit},
		{"Move", strconv.Quote(sp.Move)},
		{"HTTP", strconv.Quote(string(sp.HTTP.AppendTo(nil)))},
		{"HTTPNames", sp.HTTPNames},
		{"Socket", sp.Socket},
	}
}
