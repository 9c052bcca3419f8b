package steer

import (
	"errors"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/linux/nft"
)

// This file finds out whether another program has changed the router's tables; patrol_linux.go says when.

// inspectionPause is the least time between two readings of all rules, which take about a millisecond. A table that is
// deleted or replaced is found without one.
const inspectionPause = 100 * time.Millisecond

// An inspection says when the rules were last found as they were written.
type inspection struct {
	generation uint32 // of the ruleset
	at         time.Time
}

// sentinelKey is an element of setFlows that no packet has. It shows that the set has not been flushed. A router that does
// not know it deletes it, as it does any tuple without a value.
func (f *family) sentinelKey() []byte {
	const experimental = 253 // a protocol number (RFC 3692)
	addr := f.canarySource.AsSlice()
	return slices.Concat(addr, addr, []byte{experimental, 0, 0, 0}, make([]byte, 8))
}

// hasRules reports whether this Device has written any table. The caller holds mu.
func (d *Device) hasRules() bool { return d.seals[0].HasRules() || d.seals[1].HasRules() }

// followRuleset reacts to the transactions since its last call. If there were none, it makes one request.
func (d *Device) followRuleset() error {
	generation, err := d.nft.Generation()
	if err != nil || generation == d.inspection.generation {
		return wrapNftError(err)
	}
	if time.Since(d.inspection.at) < inspectionPause {
		return d.repairIf(d.hasLostFlows)
	}
	d.inspection.at = time.Now()
	if err := errors.Join(d.repairIf(d.isDamaged), d.inspectFlowtables()); err != nil {
		return err
	}
	d.inspection.generation = generation
	return nil
}

// repairIf recreates the tables if a test finds damage.
func (d *Device) repairIf(test func() (bool, error)) error {
	if isDamaged, err := test(); !isDamaged {
		return wrapNftError(err)
	}
	return d.writeTables(recreateSets)
}

// isDamaged reports whether the tables are not as they were written.
//
// Limit: it overlooks changes to single elements, and to other sets than that of the flows.
func (d *Device) isDamaged() (bool, error) {
	if hasLost, err := d.hasLostFlows(); hasLost || err != nil {
		return hasLost, err
	}
	return d.hasBrokenSeal()
}

// hasLostFlows reports whether a table was deleted or replaced, or its flows were flushed.
func (d *Device) hasLostFlows() (bool, error) {
	return d.failsInAnyTable(func(f *family, _ *nft.Seal) (bool, error) {
		if state, err := f.inspectTable(d.nft); state != stamped {
			return false, err
		}
		return d.nft.HasElement(f.tableID(tableName), setFlows, f.sentinelKey())
	})
}

func (d *Device) hasBrokenSeal() (bool, error) {
	return d.failsInAnyTable(func(_ *family, s *nft.Seal) (bool, error) { return s.IsIntact(d.nft) })
}

// failsInAnyTable puts a test to each table that this Device has written. An error is no failure.
func (d *Device) failsInAnyTable(test func(*family, *nft.Seal) (passes bool, err error)) (bool, error) {
	for i, f := range families {
		if !d.seals[i].HasRules() {
			continue
		}
		if passes, err := test(f, &d.seals[i]); !passes {
			return err == nil, err
		}
	}
	return false, nil
}
