//go:build linux

package main

import (
	"context"
	"errors"
	"net/netip"
	"os"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/linux/sockdiag"
)

// A host is the node's kernel.
type host interface {
	// listens reports whether a socket of the node itself gets what is sent there.
	listens(dpr.Proto, netip.AddrPort) (bool, error)
	// usesIPVS reports whether kube-proxy runs in that mode. Such a node takes each address in a Service's status for
	// its own, so a listed node can no longer reach it.
	//
	// Limit: a change to the mode iptables leaves the interface kube-ipvs0 behind, so the node goes on refusing all
	// Services until the operator deletes that interface.
	//
	// Limit: while the nodes change their mode, the first that has changed lists itself, and can then no longer reach the
	// others. So carom's Services must be deleted for that time. No test covers such a change.
	usesIPVS() bool
	// remove removes what a stopped router has left.
	remove(node.Config) error
}

type thisHost struct{}

func (thisHost) listens(proto dpr.Proto, at netip.AddrPort) (bool, error) {
	diag, err := sockdiag.Open()
	if err != nil {
		return false, err
	}
	defer diag.Close()
	return diag.HasListener(uint8(proto), at)
}

func (thisHost) usesIPVS() bool {
	_, err := os.Stat("/sys/class/net/kube-ipvs0")
	return err == nil
}

func (thisHost) remove(cfg node.Config) error {
	if err := node.Remove(context.Background(), cfg); !errors.Is(err, node.ErrNoPeerNotified) { // those that stay learn it from the API
		return err
	}
	return nil
}
