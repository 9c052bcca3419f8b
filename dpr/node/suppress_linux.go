package node

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/internal/datapath/bpf"
)

// SuppressResets keeps this host from resetting unknown connections, which peers may be serving, until its node
// runs or limit has passed. It covers the time after a reboot when the kernel already replies to packets, but
// there is no node yet.
//
// Call it with the node's configuration before the network is up. It returns at once and leaves its programs in
// the kernel, so it needs [BPF], and Config.NoPin must not be set. It needs the same privileges and returns the
// same errors as [Check], and fails while a node is running.
func SuppressResets(cfg Config, limit time.Duration) error {
	cfg.RequireRouter = true
	cfg, err := cfg.withValidDefaults()
	if err != nil {
		return err
	}
	if cfg.NoPin {
		return errors.New("node: resets cannot be suppressed without pin: nothing would outlive this process")
	}
	if cfg.Datapath == Userspace {
		return errors.New("node: resets cannot be suppressed with datapath userspace: nothing would outlive this process")
	}
	cfg.Datapath = BPF
	l := &opener{cfg: cfg, tunName: bpf.TUNName, suppressesResets: true, holds: make(map[netip.Addr]time.Time)}
	for _, a := range cfg.frontendAddrs() {
		l.holds[a] = time.Now().Add(limit)
	}
	if len(cfg.Interfaces) == 0 { // the addresses may not be there yet
		if l.cfg.Interfaces, err = listEthernetInterfaces(); err != nil {
			return err
		}
	}
	// Nothing is applied, since that would remove what an earlier node has left.
	for _, step := range []func() error{l.openNetwork, l.openBPF, func() error { return l.attach() }} {
		if err = step(); err != nil {
			err = fmt.Errorf("node: %w", err)
			break
		}
	}
	return errors.Join(err, l.host.close())
}

// listEthernetInterfaces returns the names of this host's Ethernet interfaces.
func listEthernetInterfaces() (names []string, err error) {
	all, err := net.Interfaces()
	for _, ifi := range all {
		if len(ifi.HardwareAddr) == 6 && ifi.Flags&net.FlagLoopback == 0 {
			names = append(names, ifi.Name)
		}
	}
	return names, err
}
