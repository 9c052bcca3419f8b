package node

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net/netip"
	"syscall"

	"github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/setting"
)

// hashSeed returns the seed of the flow hashes, which all hosts must share for as long as the cluster lives. So it
// comes from the cluster's name: with a seed from the key, a key change would move the clients of consistent policies.
func (c *Config) hashSeed() [16]byte {
	sum := sha256.Sum256([]byte("carom flow hash seed\x00" + c.Cluster))
	return [16]byte(sum[:16])
}

// openTransport opens the configured transport, or else one on the socket.
func (c *Config) openTransport(table *reports.Table, conn reports.PacketConn) (reports.Transport, error) {
	if c.Transport != nil {
		t, err := c.Transport(reports.TransportConfig{
			Table: table, Keys: c.keyring, Addr: netip.AddrPortFrom(c.Addr, c.ReportPort), Peers: c.Peers, Period: c.Period, Logger: c.Logger,
		})
		if err == nil && t == nil {
			err = errors.New("it returned nil and no error: return a transport")
		}
		if _, namesField := errors.AsType[FieldError](err); err != nil && !namesField {
			err = fmt.Errorf("node: %w", setting.Within("Transport", err))
		}
		return t, err
	}
	return reports.NewBroadcaster(reports.BroadcasterConfig{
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

// A reportSocket sends nothing while this host lacks its node address. The kernel would choose another
// source, and peers would never take over from a host that they cannot reach.
type reportSocket struct {
	reports.PacketConn
	n *router
}

func (s reportSocket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	if s.n.view.Load().own.IsLost(s.n.cfg.Addr) {
		return 0, syscall.EADDRNOTAVAIL
	}
	return s.PacketConn.WriteToUDPAddrPort(b, to)
}
