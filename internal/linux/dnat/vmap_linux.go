package dnat

import (
	"bytes"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

func isVerdictMap(l *expr.Lookup) bool {
	return l.IsDestRegSet && l.DestRegister == unix.NFT_REG_VERDICT
}

// A field is a known part of a map's key, which may be a concatenation such as "ip daddr . tcp dport".
type field struct {
	register uint32
	value    []byte
}

// appendField returns the known fields after an expression, which has computed a value.
func appendField(fields []field, e expr.Any, value []byte) []field {
	switch e := e.(type) {
	case *expr.Meta:
		return append(fields, field{e.Register, value})
	case *expr.Payload:
		return append(fields, field{e.DestRegister, value})
	}
	return nil // It has used them up, or may have changed them.
}

// offsetOf returns where a register begins, in bytes. Those of 16 bytes and those of 4 share their memory.
func offsetOf(register uint32) int {
	if register >= unix.NFT_REG32_00 {
		return int(register-unix.NFT_REG32_00) * unix.NFT_REG32_SIZE
	}
	return int(register-unix.NFT_REG_1) * unix.NFT_REG_SIZE
}

// followMap visits the chains of those elements of a verdict map that the packet may match. Visiting all would not do:
// kube-proxy's map leads to each pod, so any port would seem to have a server.
func (w *walk) followMap(from objectName, l *expr.Lookup, fields []field) {
	set := w.sets[objectName{from.table, l.SetName}]
	hasBounds := slices.ContainsFunc(set, func(e nftables.SetElement) bool { return e.IntervalEnd })
	for i, element := range set {
		first := element.Key
		last := element.Key
		var next []byte // the first key after the element's, if the set gives intervals by their bounds
		switch {
		case element.KeyEnd != nil:
			last = element.KeyEnd
		case hasBounds:
			last = bytes.Repeat([]byte{0xff}, len(first))
			if i+1 < len(set) {
				next = set[i+1].Key
			}
		}
		excludes := func(f field) bool {
			begin := offsetOf(f.register) - offsetOf(l.SourceRegister)
			end := begin + len(f.value)
			if begin < 0 || end > min(len(first), len(last)) { // The element "*" has no key.
				return false
			}
			w.splitAtValue(first[begin:end])
			w.splitAtValue(last[begin:end])
			isPast := len(next) == len(f.value) && len(next) > 0 && bytes.Compare(f.value, next) >= 0
			return isPast || bytes.Compare(f.value, first[begin:end]) < 0 || bytes.Compare(f.value, last[begin:end]) > 0
		}
		if !slices.ContainsFunc(fields, excludes) {
			w.visit(objectName{from.table, chainOf(element.Val)})
		}
	}
}
