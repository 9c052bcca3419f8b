package node

import (
	"fmt"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath/steer"
)

// SuppressResets keeps a booting host from resetting the connections that it had redirected, and that its peers
// still serve. An nftables rule drops the resets that leave this host from the TCP ports of cfg.Services, so clients
// repeat their packets. That ends when a node here has learnt its connections from its peers, or after limit.
//
// Call it before the network is up, and after the firewall is loaded, since "nft flush ruleset" removes the rule. It
// reads only the services' protocols and ports, needs CAP_NET_ADMIN, and returns at once. Beside a running router it
// does nothing.
func SuppressResets(cfg Config, limit time.Duration) error {
	if isRouterRunning() {
		return nil
	}
	var ports []uint16
	for _, s := range cfg.Services {
		if s.Proto == dpr.UDP {
			continue
		}
		for _, r := range s.Ports() {
			for p := int(r.First); p <= int(r.Last); p++ {
				ports = append(ports, uint16(p))
			}
		}
	}
	if err := steer.InstallGuard(ports, limit); err != nil {
		return fmt.Errorf("node: cannot suppress resets: %w", err)
	}
	return nil
}
