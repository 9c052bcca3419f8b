package native

import (
	"encoding/json"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/bpf"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/platform"
)

// This file tells the command's router from that of a program. Each router gives its TUN an alternative name, which
// "ip link" shows. Setting one takes CAP_NET_ADMIN, while all users and containers in the network namespace can read it.
// Other releases read the names, so they must not change.
const (
	commandAltName = "carom-of-command"
	programAltName = "carom-of-program"
)

// markTUN gives the router's TUN its alternative name. After a failure, other programs go by the name of the executable.
func markTUN(sp *spec.Spec) {
	name := programAltName
	if sp.IsCommand {
		name = commandAltName
	}
	if link, err := netlink.LinkByName(datapath.TUNName); err == nil {
		_ = netlink.LinkAddAltName(link, name)
	}
}

// IsCommandRunning implements platform.CommandFinder.
func (Machine) IsCommandRunning() bool {
	who, _ := bpf.FindRouter() // first, since a router has marked its TUN by the time that this finds it
	link, err := netlink.LinkByName(datapath.TUNName)
	return err == nil && isCommand(link.Attrs().AltNames, who)
}

// isCommand judges a router by its TUN's alternative names. The releases up to v0.2.0 set none. For their routers, the name
// of the executable decides, with which bpf.FindRouter's description ends.
func isCommand(altNames []string, who string) bool {
	if slices.Contains(altNames, programAltName) {
		return false
	}
	return slices.Contains(altNames, commandAltName) || strings.HasSuffix(who, " carom")
}

// MayCommandReturn implements platform.CommandFinder. The last checkpoint says whose router has written it. But if the
// command runs with BPF as another user, a program sees only that the interface has BPF programs. Those may as well be
// other software's, and the program then waits in vain.
func (m Machine) MayCommandReturn(sp *spec.Spec) bool {
	if sp.IsCommand || !sp.KeepsState() || m.IsRouterRunning() {
		return false
	}
	var last platform.Origin
	if json.Unmarshal(m.ReadCheckpoint(sp), &last) == nil {
		return last.IsCommand
	}
	return findForeignPrograms(sp) != ""
}
