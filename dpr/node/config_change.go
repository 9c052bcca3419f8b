package node

import (
	"fmt"
	"reflect"
	"slices"

	"github.com/carom-dpr/carom/internal/util/setting"
)

// Reconfigure applies the changeableFields of a Config, and keeps the old values of the inheritedFields. It refuses a
// change of any other field. So a change to a field that is added to Config later is never silently ignored.
var (
	changeableFields = []string{"Services", "Peers", "Keys", "Weight", "AliasPrefixes", "Timeouts"}
	inheritedFields  = []string{"Logger", "Resources", "Handler", "PersistenceFile", "NoSocket", "RequireRouter", "BeforeAttach", "MoveAddr"}
)

func (c *Config) field(name string) reflect.Value { return reflect.ValueOf(c).Elem().FieldByName(name) }

// succeeding prepares c to replace the configuration old: it copies the inherited fields from old, and fills in the
// defaults. The old Addr stays if c has none, and the old Transport stays if both have one. succeeding returns an error
// if c is invalid, or changes a field that only a restart can change.
func (c Config) succeeding(old *Config) (Config, error) {
	for _, name := range inheritedFields {
		c.field(name).Set(old.field(name))
	}
	c.resolver = old.resolver
	c.inspector = old.inspector
	c.programCalls = old.programCalls
	if c.Transport != nil && old.Transport != nil {
		c.Transport = old.Transport
	}
	if !c.Addr.IsValid() {
		c.Addr = old.Addr
		c.addrErr = old.addrErr
	}
	c, err := c.withValidDefaults()
	if err != nil {
		return c, err
	}
	if old.addrErr != nil { // The old address was a placeholder that no router has used, so it may change.
		old = new(*old)
		old.Addr = c.Addr
	}
	if err := c.validateChange(old); err != nil {
		return c, fmt.Errorf("node: %w", err)
	}
	return c, nil
}

// validateChange returns an error if a running node cannot switch from the old configuration to this one.
func (c *Config) validateChange(old *Config) error {
	for _, name := range listFixedFields() {
		was := old.fixedValue(name)
		now := c.fixedValue(name)
		if !reflect.DeepEqual(was, now) {
			return setting.Errorf(name, "cannot change from %v to %v while the node runs: restart it", was, now)
		}
	}
	return c.validateKeyChange(old)
}

// listFixedFields returns the names of the fields that only a restart can change.
func listFixedFields() (names []string) {
	for f := range reflect.TypeFor[Config]().Fields() {
		if f.IsExported() && !slices.Contains(changeableFields, f.Name) && !slices.Contains(inheritedFields, f.Name) {
			names = append(names, f.Name)
		}
	}
	return names
}

// fixedValue returns what must stay the same of a field. A Transport or a TUN is compared by its name.
func (c *Config) fixedValue(name string) any {
	switch {
	case name == "Transport":
		return c.transportName()
	case name == "TUN" && c.TUN != nil:
		return c.TUN.Name()
	}
	return c.field(name).Interface()
}

// transportName names the report transport, for error messages.
func (c *Config) transportName() string {
	if c.Transport != nil {
		return "custom"
	}
	return "broadcast"
}

// validateKeyChange returns an error unless a running cluster can switch from the old keys to these one host at
// a time. For that, this host and those that still have the old keys must accept each other's messages.
func (c *Config) validateKeyChange(old *Config) error {
	if !old.keyring.Accepts(c.keyring) || !c.keyring.Accepts(old.keyring) {
		return setting.Errorf("Keys", "cannot switch to another first key in one step, which would cut off the hosts that have not switched yet: "+
			"add the new key after the old one on all hosts, then put it first on all, then remove the old one")
	}
	return nil
}
