package network

import (
	"errors"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/nlconn"
)

// A Handle is a netlink.Handle that asks for interfaces without their SR-IOV functions. The library asks for all of them.
// With 222 their list overflows the length of a netlink attribute, and the response cannot be parsed.
type Handle struct {
	*netlink.Handle
	// Route makes the requests that the library cannot.
	Route *nlconn.Client
}

// threadHandle opens a socket for each request, in the namespace of the calling thread.
var threadHandle = &Handle{Handle: new(netlink.Handle), Route: nlconn.ThreadRoute}

// OpenHandle opens sockets for routing requests in the namespace of the calling thread.
func OpenHandle() (*Handle, error) {
	handle, err := netlink.NewHandle(unix.NETLINK_ROUTE)
	if err != nil {
		return nil, err
	}
	route, err := nlconn.Open(unix.NETLINK_ROUTE)
	if err != nil {
		handle.Close()
		return nil, err
	}
	return &Handle{Handle: handle, Route: route}, nil
}

// Close closes the sockets.
func (h *Handle) Close() {
	h.Handle.Close()
	h.Route.Close()
}

// LinkList returns all interfaces.
func (h *Handle) LinkList() ([]netlink.Link, error) {
	return h.listLinks(linkRequest(0))
}

// LinkByIndex returns an interface. If there is none, the error is a netlink.LinkNotFoundError for errors.As.
func (h *Handle) LinkByIndex(index int) (netlink.Link, error) {
	return h.getLink(linkRequest(index))
}

// LinkByName is LinkByIndex for a main or an alternative name.
func (h *Handle) LinkByName(name string) (netlink.Link, error) {
	kind := uint16(unix.IFLA_IFNAME)
	if len(name) >= unix.IFNAMSIZ {
		kind = unix.IFLA_ALT_IFNAME
	}
	return h.getLink(linkRequest(0), nlconn.String(kind, name))
}

func linkRequest(index int) []byte {
	// Only with some mask does the kernel size a listing's buffer for the largest interface.
	const skipStatistics = 1 << 3 // RTEXT_FILTER_SKIP_STATS
	head := nl.IfInfomsg{IfInfomsg: unix.IfInfomsg{Index: int32(index)}}
	return slices.Concat(head.Serialize(), nlconn.Uint32(unix.IFLA_EXT_MASK, skipStatistics))
}

func (h *Handle) getLink(request ...[]byte) (netlink.Link, error) {
	body, err := h.Route.Get(unix.RTM_GETLINK, request...)
	if errors.Is(err, unix.ENODEV) {
		return nil, noLinkError{}
	}
	if err != nil {
		return nil, err
	}
	return netlink.LinkDeserialize(nil, body)
}

// listLinks returns what it has got even with EINTR; see [nlconn.Client.Dump].
func (h *Handle) listLinks(request ...[]byte) (links []netlink.Link, _ error) {
	bodies, dumpErr := h.Route.Dump(nlconn.Slow, unix.RTM_GETLINK, request...)
	for _, body := range bodies {
		link, err := netlink.LinkDeserialize(nil, body)
		if err != nil {
			return nil, err
		}
		links = append(links, link)
	}
	return links, dumpErr
}

// A noLinkError stands for a netlink.LinkNotFoundError, which only its own package can give a text.
type noLinkError struct{}

func (noLinkError) Error() string { return "Link not found" }

// As serves errors.As.
func (noLinkError) As(target any) bool {
	_, matches := target.(*netlink.LinkNotFoundError)
	return matches
}
