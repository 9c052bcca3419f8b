package gue

import (
	"encoding/binary"
	"fmt"
	"net/netip"

	"github.com/dchest/siphash"
)

// A Key is a secret that all hosts of a cluster share.
type Key struct {
	// ID identifies the key on the wire, from 1 to 255, so that keys can be changed one
	// host at a time: add the new key after the old one on all hosts, then put it first on
	// all hosts, then remove the old one.
	ID uint8
	// Secret is the key itself: 16 bytes from a good random source.
	Secret [16]byte
}

// Cookie returns the cookie that packets from one host to another carry, in big-endian order, to show that their
// sender has the key. It is SipHash-2-4 with the secret as key, over the outer source address and then the
// destination, each in 16 bytes, IPv4 as ::ffff:192.0.2.1.
func (k Key) Cookie(src, dst netip.Addr) uint64 {
	var ends [32]byte
	from, to := src.As16(), dst.As16()
	copy(ends[:], from[:])
	copy(ends[16:], to[:])
	return siphash.Hash(binary.LittleEndian.Uint64(k.Secret[:]), binary.LittleEndian.Uint64(k.Secret[8:]), ends[:])
}

// keyring is an immutable set of keys, by ID. ID 0 is no key.
type keyring struct {
	send uint8 // 0: without keys
	keys map[uint8]Key
}

// newKeyring returns a ring that sends with the first key and accepts all.
func newKeyring(keys []Key) (*keyring, error) {
	r := &keyring{keys: make(map[uint8]Key, len(keys))}
	for i, k := range keys {
		switch {
		case k.ID == 0:
			return nil, fmt.Errorf("gue: Keys[%d].ID is 0, which means no key: number keys from 1", i)
		case r.keys[k.ID].ID != 0:
			return nil, fmt.Errorf("gue: Keys[%d].ID %d belongs to another key, too: give each its own", i, k.ID)
		case k.Secret == [len(k.Secret)]byte{}:
			return nil, fmt.Errorf("gue: Keys[%d].Secret is all zeros: take 16 random bytes", i)
		}
		r.keys[k.ID] = k
	}
	if len(keys) > 0 {
		r.send = keys[0].ID
	}
	return r, nil
}

// checkKeyID reports whether datagrams with this key ID can be verified. Without keys they
// cannot be, and need not be.
func (r *keyring) checkKeyID(id uint8) Reason {
	switch {
	case r.send == 0:
		return OK
	case id == 0:
		return NoCookie
	case r.keys[id].ID == 0:
		return UnknownKey
	}
	return OK
}
