package nft

import (
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/nlconn"
	"github.com/carom-dpr/carom/internal/linux/syserr"
)

// HeaderLen is the length of struct nfgenmsg, which precedes the attributes of netfilter's messages. Its first byte is the
// family.
const HeaderLen = 4

// Kind returns the netlink type of a message, such as NFT_MSG_NEWCHAIN.
func Kind(message uint16) uint16 { return unix.NFNL_SUBSYS_NFTABLES<<8 | message }

// A TableID identifies a table. In a listing, the zero TableID stands for all tables.
type TableID struct {
	Family byte // NFPROTO_
	Name   string
}

// TableOf returns the table that the body of any message is about.
func TableOf(body []byte) TableID {
	return TableID{Family: body[0], Name: unix.ByteSliceToString(nlconn.Find(body[HeaderLen:], unix.NFTA_TABLE_NAME))}
}

// header begins a message about the table, or about something in it.
func (id TableID) header() []byte {
	if id.Name == "" {
		return make([]byte, HeaderLen)
	}
	return append([]byte{id.Family, unix.NFNETLINK_V0, 0, 0}, nlconn.String(unix.NFTA_TABLE_NAME, id.Name)...)
}

// A Client is a socket for nftables. Any goroutines may use it at once, on any thread. If the kernel lacks the module
// nf_tables, requests fail with EINVAL. Listings end as those of [nlconn.Client.Dump] do.
type Client nlconn.Client

// Open opens a client in the network namespace of the calling thread.
func Open() (*Client, error) {
	c, err := nlconn.Open(unix.NETLINK_NETFILTER)
	return (*Client)(c), err
}

func (c *Client) netlink() *nlconn.Client { return (*nlconn.Client)(c) }

// Close closes the socket. It also takes nil.
func (c *Client) Close() { c.netlink().Close() }

// IsForeign reports whether an event is about a change that neither this client nor the kernel has made.
func (c *Client) IsForeign(event nlconn.Message) bool {
	const kernel = 0
	return event.Sender != c.Port && event.Sender != kernel && len(event.Body) >= HeaderLen
}

// Get asks for a table, or for the object in it that attrs name, and returns one of its attributes.
func (c *Client) Get(request uint16, table TableID, attribute uint16, attrs ...[]byte) ([]byte, error) {
	body, err := c.netlink().Get(Kind(request), table.header(), slices.Concat(attrs...))
	if err != nil {
		return nil, err
	}
	return nlconn.Find(body[HeaderLen:], attribute), nil
}

// ChangeExisting commits a change of a table, unless the table is missing.
func (c *Client) ChangeExisting(table TableID, change func(*Table)) error {
	_, err := c.Get(unix.NFT_MSG_GETTABLE, table, unix.NFTA_TABLE_FLAGS)
	if err != nil {
		return syserr.Ignore(err, unix.ENOENT, unix.EAFNOSUPPORT, unix.EINVAL)
	}
	var x Transaction
	change(x.Table(table))
	return syserr.Ignore(x.Commit(c), unix.ENOENT)
}

func list[T ~[]byte](c *Client, request uint16, table TableID, attrs []byte) (all []T, err error) {
	bodies, err := c.netlink().Dump(nlconn.Slow, Kind(request), table.header(), attrs)
	for _, body := range bodies {
		all = append(all, body)
	}
	return all, err
}

// HasFlowtables reports whether any table has a flowtable.
func (c *Client) HasFlowtables() (bool, error) {
	all, err := list[[]byte](c, unix.NFT_MSG_GETFLOWTABLE, TableID{}, nil)
	return len(all) > 0, err
}

// A Chain is the body of a message about a chain.
type Chain []byte

// Chains returns the chains of all tables.
func (c *Client) Chains() ([]Chain, error) {
	return list[Chain](c, unix.NFT_MSG_GETCHAIN, TableID{}, nil)
}

// Name returns the chain's name.
func (c Chain) Name() string {
	return unix.ByteSliceToString(nlconn.Find(c[HeaderLen:], unix.NFTA_CHAIN_NAME))
}

// Hook returns the type of a base chain, such as "nat", and the number of its hook.
func (c Chain) Hook() (chainType string, hook uint32, isBase bool) {
	number := nlconn.Find(c[HeaderLen:], unix.NFTA_CHAIN_HOOK, unix.NFTA_HOOK_HOOKNUM)
	if number == nil {
		return "", 0, false
	}
	return unix.ByteSliceToString(nlconn.Find(c[HeaderLen:], unix.NFTA_CHAIN_TYPE)), big.Uint32(number), true
}

// A Rule is the body of a message about a rule.
type Rule []byte

// Rules returns the rules of a chain, or with "" those of all chains.
func (c *Client) Rules(table TableID, chain string) ([]Rule, error) {
	var only []byte
	if chain != "" {
		only = nlconn.String(unix.NFTA_RULE_CHAIN, chain)
	}
	return list[Rule](c, unix.NFT_MSG_GETRULE, table, only)
}

// Expressions yields the name and the attributes of each of the rule's expressions.
func (r Rule) Expressions(yield func(name string, attrs []byte) bool) {
	for _, e := range nlconn.Attrs(nlconn.Find(r[HeaderLen:], unix.NFTA_RULE_EXPRESSIONS)) {
		if !yield(unix.ByteSliceToString(nlconn.Find(e, unix.NFTA_EXPR_NAME)), nlconn.Find(e, unix.NFTA_EXPR_DATA)) {
			return
		}
	}
}

// Elements calls each with the key and all attributes of each element of a set. The mode is Lookup only for a small set.
func (c *Client) Elements(table TableID, set string, mode nlconn.Mode, each func(key, attrs []byte)) error {
	bodies, err := c.netlink().Dump(mode, Kind(unix.NFT_MSG_GETSETELEM), table.header(), nlconn.String(unix.NFTA_SET_ELEM_LIST_SET, set))
	for _, body := range bodies {
		for _, e := range nlconn.Attrs(nlconn.Find(body[HeaderLen:], unix.NFTA_SET_ELEM_LIST_ELEMENTS)) {
			each(nlconn.Find(e, unix.NFTA_SET_ELEM_KEY, unix.NFTA_DATA_VALUE), e)
		}
	}
	return err
}

// TimeLeft returns the time until the element with these attributes expires.
func TimeLeft(attrs []byte) time.Duration {
	var millis [8]byte
	copy(millis[:], nlconn.Find(attrs, unix.NFTA_SET_ELEM_EXPIRATION))
	return time.Duration(big.Uint64(millis[:])) * time.Millisecond
}
