package bpf

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/datapath"
)

// aliasPrefix begins the alias of a router's TUN, which says whose it is.
const aliasPrefix = "carom router "

// TUNAlias returns the alias for this process's TUN, by which [FindRouter] finds it once it is up.
func TUNAlias(id string) string {
	const longest = 255 // IFALIASZ
	alias := fmt.Sprintf("%s%q, process %d, %s", aliasPrefix, id, os.Getpid(), filepath.Base(os.Args[0]))
	return alias[:min(len(alias), longest)]
}

// FindRouter describes the router that runs in the calling thread's network namespace, or returns "" if there is
// none. It needs no privileges.
func FindRouter() (who string, err error) {
	tun, err := netlink.LinkByName(datapath.TUNName)
	if errors.As(err, new(netlink.LinkNotFoundError)) {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("interface %s: %w", datapath.TUNName, err)
	}
	who, isRouter := strings.CutPrefix(tun.Attrs().Alias, aliasPrefix)
	if !isRouter || tun.Attrs().RawFlags&unix.IFF_LOWER_UP == 0 { // a persistent TUN outlives its process
		return "", nil
	}
	return who, nil
}

// CheckNoRouter returns an error if [FindRouter] finds a router, or fails.
func CheckNoRouter() error {
	who, err := FindRouter()
	if who != "" {
		return fmt.Errorf("another router is running on this host (%s): stop it first", who)
	}
	return err
}
