package node

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"net/netip"
	"slices"
	"syscall"

	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/datapath"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/setting"
)

// hashSeed returns the seed of the flow hashes, which all hosts must share for as long as the cluster lives. So it
// comes from the cluster's name: with a seed from the key, a key change would move the clients of consistent policies.
func (c *Config) hashSeed() [16]byte { return derive("carom flow hash seed", []byte(c.Cluster)) }

// TunnelKeys returns the keys for the tunnel of a [Host], which are derived from Keys.
func (c Config) TunnelKeys() []gue.Key {
	list := make([]gue.Key, len(c.Keys))
	for i, k := range c.Keys {
		list[i] = derive("carom tunnel key", k.Secret)
	}
	return list
}

// derive returns 16 bytes for one purpose, which do not reveal the input.
func derive(purpose string, input []byte) [16]byte {
	sum := sha256.Sum256(append([]byte(purpose+"\x00"), input...))
	return [16]byte(sum[:16])
}

// openTransport opens the configured transport, or else one on the socket.
func (c *Config) openTransport(table *loadinfo.Table, conn loadinfo.PacketConn) (loadinfo.Transport, error) {
	if c.Transport != nil {
		t, err := c.Transport(loadinfo.TransportConfig{
			Table: table, Keys: c.keyring, Addr: netip.AddrPortFrom(c.Addr, c.ReportPort), Period: c.Period, Logger: c.Logger,
		})
		if err == nil && t == nil {
			err = errors.New("node: Transport returned nil and no error: return a transport")
		}
		return t, err
	}
	return loadinfo.NewBroadcaster(loadinfo.BroadcasterConfig{
		Table:  table,
		Conn:   conn,
		To:     c.reportTargets(),
		Period: c.Period,
		Keys:   c.keyring,
		Logger: c.Logger,
	})
}

// validateKeys checks Keys, and makes the keyring from them.
func (c *Config) validateKeys() (err error) {
	switch {
	case len(c.Keys) == 0:
		return setting.Errorf("Keys", "is empty, and every cluster needs a key: "+
			`give all hosts the same secret, as "openssl rand -hex 32" makes, and pass it to loadinfo.KeyFrom`)
	case len(c.Keys) > datapath.MaxKeys:
		return setting.Errorf("Keys", "has %d keys, and a host can have %d: remove the keys that no host lists as its first", len(c.Keys), datapath.MaxKeys)
	}
	if c.keyring, err = loadinfo.NewKeyring(c.Keys...); err != nil {
		return setting.Within("Keys", err)
	}
	return nil
}

// validateKeyChange returns an error unless a running cluster can switch from the old keys to these one host at
// a time. For that, this host and those that still have the old keys must accept each other's messages.
func (c *Config) validateKeyChange(old *Config) error {
	if !containsKey(old.Keys, c.Keys[0]) || !containsKey(c.Keys, old.Keys[0]) {
		return setting.Errorf("Keys", "cannot switch from key %d to key %d in one step, which would cut off the hosts that have not switched yet: "+
			"add the new key after the old one on all hosts, then put it first on all, then remove the old one",
			old.Keys[0].ID, c.Keys[0].ID)
	}
	return nil
}

func containsKey(keys []loadinfo.Key, key loadinfo.Key) bool {
	return slices.ContainsFunc(keys, func(k loadinfo.Key) bool {
		return k.ID == key.ID && bytes.Equal(k.Secret, key.Secret)
	})
}

// A reportSocket sends nothing while this host lacks its node address. The kernel would choose another
// source, and peers would never take over from a host that they cannot reach.
type reportSocket struct {
	loadinfo.PacketConn
	n *router
}

func (s reportSocket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	if s.n.view.Load().own.IsLost(s.n.cfg.Addr) {
		return 0, syscall.EADDRNOTAVAIL
	}
	return s.PacketConn.WriteToUDPAddrPort(b, to)
}
