package dnat

import (
	"errors"

	"github.com/google/nftables/expr"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Package nftables fails on a whole chain if it cannot decode one expression, such as "ct original", and silently leaves
// out those that it does not know. So rules are taken apart here, and it gets only the expressions that matter.

// A rule is a list of expressions. A nil one may compute anything.
type rule []expr.Any

// listRules returns the rules of a chain.
func listRules(socket *nl.SocketHandle, chain objectName) ([]rule, error) {
	request := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_NFTABLES<<8|unix.NFT_MSG_GETRULE, unix.NLM_F_DUMP)
	request.Sockets = map[int]*nl.SocketHandle{unix.NETLINK_NETFILTER: socket}
	request.AddData(&nl.Nfgenmsg{NfgenFamily: uint8(chain.family)})
	request.AddData(nl.NewRtAttr(unix.NFTA_RULE_TABLE, nl.ZeroTerminated(chain.table)))
	request.AddData(nl.NewRtAttr(unix.NFTA_RULE_CHAIN, nl.ZeroTerminated(chain.name)))
	messages, err := request.Execute(unix.NETLINK_NETFILTER, 0)
	if err != nil && !errors.Is(err, nl.ErrDumpInterrupted) { // A change to any table interrupts it.
		return nil, err
	}
	var rules []rule
	for _, m := range messages {
		var r rule
		list, _ := nl.ParseRouteAttr(findAttr(m[nl.SizeofNfgenmsg:], unix.NFTA_RULE_EXPRESSIONS))
		for _, item := range list {
			name := unix.ByteSliceToString(findAttr(item.Value, unix.NFTA_EXPR_NAME))
			r = append(r, decode(byte(chain.family), name, findAttr(item.Value, unix.NFTA_EXPR_DATA)))
		}
		rules = append(rules, r)
	}
	return rules, nil
}

// decode returns an expression, or nil if it says nothing about a packet's destination.
func decode(family byte, name string, data []byte) expr.Any {
	var e expr.Any
	switch name {
	case "bitwise":
		e = new(expr.Bitwise)
	case "cmp":
		e = new(expr.Cmp)
	case "immediate":
		if verdict := findAttr(findAttr(data, unix.NFTA_IMMEDIATE_DATA), unix.NFTA_DATA_VERDICT); verdict != nil {
			return &expr.Verdict{Chain: chainOf(verdict)}
		}
		e = new(expr.Immediate)
	case "lookup":
		e = new(expr.Lookup)
	case "match":
		e = new(expr.Match)
	case "meta":
		e = new(expr.Meta)
	case "nat":
		e = new(expr.NAT)
	case "payload":
		e = new(expr.Payload)
	case "range":
		e = new(expr.Range)
	case "redir":
		e = new(expr.Redir)
	case "target":
		e = new(expr.Target)
	default:
		return nil
	}
	if expr.Unmarshal(family, data, e) == nil {
		return e
	}
	if name == "nat" || name == "redir" || name == "target" {
		return unknownTarget{}
	}
	return nil
}

// An unknownTarget is an expression that may lead a packet anywhere.
type unknownTarget struct{ expr.Any }

// chainOf returns the chain to which an encoded verdict leads, or "".
func chainOf(verdict []byte) string {
	return unix.ByteSliceToString(findAttr(verdict, unix.NFTA_VERDICT_CHAIN))
}

// findAttr returns the value of a netlink attribute, or nil.
func findAttr(encoded []byte, kind uint16) []byte {
	attrs, _ := nl.ParseRouteAttr(encoded)
	for _, a := range attrs {
		if a.Attr.Type&nl.NLA_TYPE_MASK == kind {
			return a.Value
		}
	}
	return nil
}
