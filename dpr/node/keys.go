package node

import (
	"crypto/sha256"

	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/util/setting"
)

// hashSeed returns the seed of the flow hashes, which all hosts must share for as long as the cluster lives. So it
// comes from the cluster's name: with a seed from the key, a key change would move the clients of consistent policies.
func (c *Config) hashSeed() [16]byte {
	sum := sha256.Sum256([]byte("carom flow hash seed\x00" + c.Cluster))
	return [16]byte(sum[:16])
}

// validateKeys checks Keys, and makes the keyring from them.
func (c *Config) validateKeys() (err error) {
	c.keyring, err = reports.NewKeyring(c.Keys...)
	return err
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
