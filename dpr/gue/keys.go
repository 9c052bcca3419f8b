package gue

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/dchest/siphash"
)

// A Key is a secret that all hosts of a cluster share: 16 bytes from a good random source.
//
// Keys can be changed one host at a time: add the new key after the old one on all hosts, then put it first on
// all hosts, then remove the old one.
type Key [16]byte

// Cookie returns the cookie that packets from one host to another carry, in big-endian order, to show that their
// sender has the key. It is SipHash-2-4 with this key, over the outer source address and then the
// destination, each in 16 bytes, IPv4 as ::ffff:192.0.2.1.
func (k Key) Cookie(src, dst netip.Addr) uint64 {
	var ends [32]byte
	from, to := src.As16(), dst.As16()
	copy(ends[:], from[:])
	copy(ends[16:], to[:])
	return siphash.Hash(binary.LittleEndian.Uint64(k[:]), binary.LittleEndian.Uint64(k[8:]), ends[:])
}

// keyring is an immutable list of keys. It sends with the first, and accepts all.
type keyring []Key

func newKeyring(keys []Key) (*keyring, error) {
	if len(keys) == 0 {
		return nil, errors.New("gue: Keys is empty: give all hosts the same 16 random bytes or, for a node, its Config.TunnelKeys")
	}
	if i := slices.Index(keys, Key{}); i >= 0 {
		return nil, fmt.Errorf("gue: Keys[%d] is all zeros: take 16 random bytes", i)
	}
	return new(keyring(slices.Clone(keys))), nil
}
