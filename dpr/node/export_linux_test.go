package node

import "time"

// TunnelSecret is for tests that forge packets with the right key.
var TunnelSecret = tunnelSecret

// Refresh returns when the engine acts on all that Status has shown.
func (n *Node) Refresh() { n.refresh(time.Now()) }
