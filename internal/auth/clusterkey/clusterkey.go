// Package clusterkey reads the keys that users give as text, and derives the tunnel's cookies from them.
package clusterkey

import (
	"crypto/pbkdf2"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"net/netip"
	"strings"

	"github.com/dchest/siphash"

	"github.com/carom-dpr/carom/internal/input/setting"
)

const (
	// Max is how many keys a host can have at once. It bounds the work for a forged datagram, which may be compared
	// with each of them.
	Max = 4
	// MinLen is the length of the shortest key, in bytes: that of a report's tag.
	MinLen = 16
)

const giveKey = `and every cluster needs a key: give all hosts the same secret, as "openssl rand -hex 32" makes`

// Parse returns the bytes of each key. White space around a key is ignored. A key of 32 or more hexadecimal digits is
// decoded. Any other is a passphrase, and stretching it takes some tens of milliseconds. An error names the field
// Keys, and does not repeat a key.
func Parse(keys []string) (secrets [][]byte, err error) {
	switch {
	case len(keys) == 0:
		return nil, setting.Errorf("Keys", "is empty, %s", giveKey)
	case len(keys) == 1 && strings.TrimSpace(keys[0]) == "":
		// Only the program knows where it looks for its key.
		return nil, setting.Errorf("Keys", "is empty, %s, in the variable or file from which this program reads its key", giveKey)
	case len(keys) > Max:
		return nil, setting.Errorf("Keys", "has %d keys, and a host can have %d: remove the keys that no host lists as its first", len(keys), Max)
	}
	for i, key := range keys {
		key = strings.TrimSpace(key)
		secret, notHex := hex.DecodeString(key)
		switch {
		case key == "":
			return nil, setting.Errorf(setting.Item("Keys", i), "is empty, %s", giveKey)
		case len(key) < MinLen:
			return nil, setting.Errorf(setting.Item("Keys", i), `has %d bytes, fewer than %d: make a key with "openssl rand -hex 32"`, len(key), MinLen)
		case notHex != nil || len(secret) < MinLen:
			const rounds = 200_000 // anybody who sees one report can test guesses offline, so each must be expensive
			if secret, err = pbkdf2.Key(sha256.New, key, []byte("carom cluster key"), rounds, sha256.Size); err != nil {
				return nil, setting.Within(setting.Item("Keys", i), err)
			}
		}
		secrets = append(secrets, secret)
	}
	return secrets, nil
}

// A Signer makes the tunnel's cookies for one key.
type Signer [16]byte

// Signers returns a Signer for each result of Parse. A Signer does not reveal its key.
func Signers(secrets [][]byte) (list []Signer) {
	for _, secret := range secrets {
		sum := sha256.Sum256(append([]byte("carom tunnel key\x00"), secret...))
		list = append(list, Signer(sum[:16]))
	}
	return list
}

// Cookie returns the cookie that packets from one host to another carry, in big-endian order, to show that their
// sender has the key. It is SipHash-2-4 over the outer source address and then the destination, each in 16 bytes,
// IPv4 as ::ffff:192.0.2.1.
func (s Signer) Cookie(src, dst netip.Addr) uint64 {
	var ends [32]byte
	from, to := src.As16(), dst.As16()
	copy(ends[:], from[:])
	copy(ends[16:], to[:])
	return siphash.Hash(binary.LittleEndian.Uint64(s[:]), binary.LittleEndian.Uint64(s[8:]), ends[:])
}
