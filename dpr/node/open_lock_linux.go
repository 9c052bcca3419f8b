package node

import (
	"errors"
	"fmt"
	"net"
	"time"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/tun"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/bpf"
)

// A router and a check need the same ports, and a check must not keep a router from starting. So each first
// creates a TUN with its own fixed name, and then looks for the other's. A check that finds a router's TUN
// gives up; a router that finds a check's TUN waits.

const (
	checkTUNName = "carom-check"
	// checkTimeout ends the wait for a check that hangs.
	checkTimeout = 30 * time.Second
)

// claimTUN creates the TUN, unless another router is running that this one is not to replace.
func (l *opener) claimTUN() (*tun.Interface, error) {
	if l.tunName != checkTUNName {
		if err := refuseOtherRouter(); err != nil {
			return nil, err
		}
		t, err := tun.Open(l.tunName)
		if errors.Is(err, unix.EBUSY) {
			err = errTUNTaken
		}
		return t, err
	}
	return l.claimCheckTUN()
}

// claimCheckTUN is claimTUN for a check. It waits for other checks to end.
func (l *opener) claimCheckTUN() (*tun.Interface, error) {
	var t *tun.Interface
	var err error
	pollUntil(func() bool {
		t, err = tun.Open(checkTUNName)
		return !errors.Is(err, unix.EBUSY)
	})
	if err != nil || len(l.replaced) > 0 {
		return t, err
	}
	if err := refuseOtherRouter(); err != nil {
		return nil, errors.Join(err, t.Close())
	}
	return t, nil
}

// errTUNTaken also covers a router that is starting or ending, whose interface does not name it.
var errTUNTaken = fmt.Errorf("%w, or another program has the interface %s: stop it, or remove the interface", ErrRouterRunning, datapath.TUNName)

// checkNoRouter returns ErrRouterRunning, and names the router, if this host has one.
func checkNoRouter() error {
	who, err := bpf.FindRouter()
	if who != "" {
		return fmt.Errorf("%w (%s): stop it first", ErrRouterRunning, who)
	}
	return err
}

func refuseOtherRouter() error {
	if err := checkNoRouter(); err != nil {
		return fmt.Errorf("%w, or let all programs share one: run the carom command with a service for each, and let the programs just listen", err)
	}
	if hasInterface(datapath.TUNName) {
		return errTUNTaken
	}
	return nil
}

// awaitChecks makes a router wait until no check holds its ports.
func (l *opener) awaitChecks() error {
	pollUntil(func() bool { return l.tunName == checkTUNName || !hasInterface(checkTUNName) })
	return nil
}

func hasInterface(name string) bool {
	_, err := net.InterfaceByName(name)
	return err == nil
}

// pollUntil calls done until it returns true, for checkTimeout at most.
func pollUntil(done func() bool) {
	deadline := time.Now().Add(checkTimeout)
	for !done() && time.Now().Before(deadline) {
		time.Sleep(20 * time.Millisecond)
	}
}
