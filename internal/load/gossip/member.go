package gossip

import (
	"encoding/binary"
	"hash/fnv"
	"net/netip"
	"strconv"
	"strings"

	"github.com/hashicorp/memberlist"
)

// A member is one run of a host.
type member struct {
	id          string
	incarnation uint64
}

// memberName is the same at each start of a host. memberlist gossips to dead members, too, so a host that crashes again and
// again would otherwise draw most datagrams. The name depends on the address, since memberlist refuses a second one for a name.
func memberName(id string, addr netip.AddrPort) string {
	hash := fnv.New64a()
	hash.Write([]byte(addr.String()))
	return id + "@" + strconv.FormatUint(hash.Sum64(), 16)
}

// incarnationLen is the length of a member's metadata, which is its incarnation.
const incarnationLen = 8

// parseMember returns the run of a host that a node of memberlist stands for. A host of an earlier release has no metadata,
// and the number in its name is its incarnation.
func parseMember(n *memberlist.Node) (m member, ok bool) {
	id, number, found := strings.CutLast(n.Name, "@")
	if !found || id == "" {
		return m, false
	}
	incarnation, err := strconv.ParseUint(number, 16, 64)
	if len(n.Meta) >= incarnationLen {
		incarnation = binary.BigEndian.Uint64(n.Meta)
	}
	return member{id, incarnation}, err == nil
}
