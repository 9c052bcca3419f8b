// Package checksum computes and updates the Internet checksum of RFC 1071.
//
// A sum is a ones' complement sum of 16-bit big-endian words. A checksum is what a header
// field holds: the complement of a folded sum. Sums are built with [Sum] and [Pseudo],
// which can be chained, and end in [Fold]. The Update functions change existing checksums,
// following equation 3 of RFC 1624: a packet that came in wrong leaves wrong by the same
// difference, and never becomes valid.
//
// No function allocates, keeps its arguments or fails.
package checksum

import (
	"encoding/binary"
	"math/bits"
)

// Sum adds the bytes of b to a sum and returns the new sum, which is not folded. An odd
// last byte counts as if a zero byte followed it, so if several runs are added, only the
// last may have an odd length.
//
// It loads words in little-endian order, eight bytes at a time, and finally swaps the two
// bytes of the result, since a ones' complement sum does not depend on byte order (RFC
// 1071, section 2B). Long runs use two carry chains, each of which ends after 32 bytes, so
// that the processor can work on several at once.
func Sum(b []byte, initial uint32) uint32 {
	var acc, other, carries, carry uint64
	for len(b) >= 64 {
		acc, carry = add32Bytes(acc, b)
		carries += carry
		other, carry = add32Bytes(other, b[32:])
		carries += carry
		b = b[64:]
	}
	acc, carry = bits.Add64(acc, other, 0)
	acc, carry = bits.Add64(acc, carries, carry)
	for len(b) >= 8 {
		acc, carry = bits.Add64(acc, binary.LittleEndian.Uint64(b), carry)
		b = b[8:]
	}
	acc, carry = bits.Add64(acc, tail(b), carry)
	acc += carry // cannot overflow: the tail has at most 56 bits, so acc is small if it carried

	acc = acc>>32 + acc&0xffffffff
	acc = acc>>32 + acc&0xffffffff // again, since the first fold may carry
	sum := bits.ReverseBytes16(Fold(uint32(acc)))
	low, over := bits.Add32(initial, uint32(sum), 0)
	return low + over
}

// add32Bytes adds the first 32 bytes of b to acc, and returns the carry separately.
func add32Bytes(acc uint64, b []byte) (sum, carry uint64) {
	_ = b[31]
	acc, carry = bits.Add64(acc, binary.LittleEndian.Uint64(b), 0)
	acc, carry = bits.Add64(acc, binary.LittleEndian.Uint64(b[8:]), carry)
	acc, carry = bits.Add64(acc, binary.LittleEndian.Uint64(b[16:]), carry)
	return bits.Add64(acc, binary.LittleEndian.Uint64(b[24:]), carry)
}

// tail returns the remaining bytes of b, fewer than eight, as a little-endian number.
func tail(b []byte) uint64 {
	var v uint64
	shift := 0
	if len(b) >= 4 {
		v = uint64(binary.LittleEndian.Uint32(b))
		b = b[4:]
		shift = 32
	}
	if len(b) >= 2 {
		v |= uint64(binary.LittleEndian.Uint16(b)) << shift
		b = b[2:]
		shift += 16
	}
	if len(b) > 0 {
		v |= uint64(b[0]) << shift
	}
	return v
}

// Fold reduces a sum to 16 bits with end-around carry. It does not complement:
// the checksum of a packet is ^Fold(sum). A packet whose checksum field is part
// of the sum is valid if the sum folds to 0xFFFF.
func Fold(sum uint32) uint16 {
	sum = sum>>16 + sum&0xffff
	return uint16(sum>>16 + sum)
}

// Pseudo returns the sum of the pseudo-header that transport checksums cover: both
// addresses, of 4 or of 16 bytes each, the protocol, and the length in bytes of the
// transport header and its payload (RFC 9293, section 3.1; RFC 8200, section 8.1). An IPv4
// address in its v4-mapped form of 16 bytes gives an equal sum, since 0xFFFF is a zero in
// ones' complement arithmetic.
func Pseudo(src, dst []byte, proto uint8, length uint32) uint32 {
	return Sum(src, Sum(dst, (length>>16)+(length&0xffff)+uint32(proto)))
}

// Update16 returns the checksum field of a packet in which one aligned 16-bit word, old, has been replaced by new (RFC
// 1624, equation 3). In UDP a field of 0 must stay 0, and the result needs [NonZero].
func Update16(field, old, new uint16) uint16 {
	return ^Fold(uint32(^field) + uint32(^old) + uint32(new))
}

// Update is [Update16] for a run of bytes, such as an address. Both runs start at an even
// offset in the packet and have an even length, but may differ in length.
func Update(field uint16, old, new []byte) uint16 {
	return Update16(field, Fold(Sum(old, 0)), Fold(Sum(new, 0)))
}

// NonZero returns the value to store in a UDP checksum field for a computed checksum:
// 0xFFFF for 0, which would mean that there is none (RFC 768). TCP, ICMP and the IPv4
// header have no such special case.
func NonZero(sum uint16) uint16 {
	if sum == 0 {
		return 0xffff
	}
	return sum
}
