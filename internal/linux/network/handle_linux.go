package network

import (
	"errors"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// A Handle is a netlink.Handle that asks for interfaces without their SR-IOV functions. The library asks for all of them.
// With 222 their list overflows the length of a netlink attribute, and the response cannot be parsed.
type Handle struct {
	*netlink.Handle
	sockets map[int]*nl.SocketHandle
}

// threadHandle opens a socket for each request, in the namespace of the calling thread.
var threadHandle = &Handle{Handle: new(netlink.Handle)}

// OpenHandle opens sockets for routing requests in the namespace of the calling thread.
func OpenHandle() (*Handle, error) {
	handle, err := netlink.NewHandle(unix.NETLINK_ROUTE)
	if err != nil {
		return nil, err
	}
	socket, err := nl.Subscribe(unix.NETLINK_ROUTE)
	if err != nil {
		handle.Close()
		return nil, err
	}
	return &Handle{Handle: handle, sockets: map[int]*nl.SocketHandle{unix.NETLINK_ROUTE: {Socket: socket}}}, nil
}

// Close closes the sockets.
func (h *Handle) Close() {
	h.Handle.Close()
	for _, s := range h.sockets {
		s.Close()
	}
}

// LinkList returns all interfaces.
func (h *Handle) LinkList() ([]netlink.Link, error) {
	return h.getLinks(newLinkRequest(unix.NLM_F_DUMP, 0))
}

// LinkByIndex returns an interface. If there is none, the error is a netlink.LinkNotFoundError for errors.As.
func (h *Handle) LinkByIndex(index int) (netlink.Link, error) {
	return h.getLink(newLinkRequest(unix.NLM_F_ACK, index))
}

// LinkByName is LinkByIndex for a main or an alternative name.
func (h *Handle) LinkByName(name string) (netlink.Link, error) {
	kind := unix.IFLA_IFNAME
	if len(name) >= unix.IFNAMSIZ {
		kind = unix.IFLA_ALT_IFNAME
	}
	request := newLinkRequest(unix.NLM_F_ACK, 0)
	request.AddData(nl.NewRtAttr(kind, nl.ZeroTerminated(name)))
	return h.getLink(request)
}

func newLinkRequest(flags, index int) *nl.NetlinkRequest {
	// Only with some mask does the kernel size a listing's buffer for the largest interface.
	const skipStatistics = 1 << 3 // RTEXT_FILTER_SKIP_STATS
	request := nl.NewNetlinkRequest(unix.RTM_GETLINK, flags)
	head := nl.NewIfInfomsg(unix.AF_UNSPEC)
	head.Index = int32(index)
	request.AddData(head)
	request.AddData(nl.NewRtAttr(unix.IFLA_EXT_MASK, nl.Uint32Attr(skipStatistics)))
	return request
}

func (h *Handle) getLink(request *nl.NetlinkRequest) (netlink.Link, error) {
	links, err := h.getLinks(request)
	if err != nil && !errors.Is(err, unix.ENODEV) {
		return nil, err
	}
	if len(links) == 0 {
		return nil, noLinkError{}
	}
	return links[0], nil
}

func (h *Handle) getLinks(request *nl.NetlinkRequest) ([]netlink.Link, error) {
	request.Sockets = h.sockets
	messages, err := request.Execute(unix.NETLINK_ROUTE, unix.RTM_NEWLINK)
	if err != nil {
		return nil, err
	}
	links := make([]netlink.Link, len(messages))
	for i, m := range messages {
		if links[i], err = netlink.LinkDeserialize(nil, m); err != nil {
			return nil, err
		}
	}
	return links, nil
}

// A noLinkError stands for a netlink.LinkNotFoundError, which only its own package can give a text.
type noLinkError struct{}

func (noLinkError) Error() string { return "Link not found" }

// As serves errors.As.
func (noLinkError) As(target any) bool {
	_, matches := target.(*netlink.LinkNotFoundError)
	return matches
}
