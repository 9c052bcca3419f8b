package dnat

import (
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/nft"
	"github.com/carom-dpr/carom/internal/linux/nlconn"
	"github.com/carom-dpr/carom/internal/linux/syserr"
)

// Package nftables fails on a whole chain if it cannot decode one expression, and silently leaves out those that it does
// not know. So rules are taken apart here, and it gets only the expressions that matter.

// A rule is a list of expressions. A nil one may compute anything.
type rule []expr.Any

// listRules returns the rules of a chain.
func listRules(from *nft.Client, chain objectName) (rules []rule, _ error) {
	listed, err := from.Rules(chain.table, chain.name)
	for _, encoded := range listed {
		var r rule
		for name, attrs := range encoded.Expressions {
			r = append(r, decode(chain.table.Family, name, attrs))
		}
		rules = append(rules, r)
	}
	return rules, syserr.Ignore(err, unix.EINTR)
}

// decode returns an expression, or nil if it says nothing about a packet's destination.
func decode(family byte, name string, data []byte) expr.Any {
	var e expr.Any
	switch name {
	case "bitwise":
		e = new(expr.Bitwise)
	case "cmp":
		e = new(expr.Cmp)
	case "fib":
		e = new(expr.Fib)
	case "immediate":
		if verdict := nlconn.Find(data, unix.NFTA_IMMEDIATE_DATA, unix.NFTA_DATA_VERDICT); verdict != nil {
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
	return unix.ByteSliceToString(nlconn.Find(verdict, unix.NFTA_VERDICT_CHAIN))
}
