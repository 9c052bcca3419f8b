package reports

import (
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"slices"
	"strings"
	"sync"
)

// A Key is a secret that all hosts of a cluster share, and the number by which reports refer to it.
type Key struct {
	// ID is any number but 0.
	ID uint8
	// Secret is 16 random bytes or more.
	Secret []byte
}

// KeyFrom returns the keys of a cluster that has one secret, such as from a file or the environment. The
// key's ID is 1. White space around the secret is ignored.
//
// A secret of 32 or more hexadecimal digits, as "openssl rand -hex 32" makes, is decoded. Any other is a
// passphrase: it is stretched with PBKDF2, which takes some tens of milliseconds. If it has fewer than 16
// bytes, [NewKeyring] refuses the key. An empty secret, as from an unset variable, gives no key.
func KeyFrom(secret string) []Key {
	secret = strings.TrimSpace(secret)
	if secret == "" {
		return nil
	}
	if decoded, err := hex.DecodeString(secret); err == nil && len(decoded) >= minSecretLen {
		return []Key{{ID: 1, Secret: decoded}}
	}
	if len(secret) < minSecretLen {
		return []Key{{ID: 1, Secret: []byte(secret)}}
	}
	// Anybody who sees one report can test guesses offline, so each guess must be expensive.
	const rounds = 200_000
	stretched, err := pbkdf2.Key(sha256.New, secret, []byte("carom cluster key"), rounds, sha256.Size)
	if err != nil {
		panic(err) // fails only for other lengths of salt and key
	}
	return []Key{{ID: 1, Secret: stretched}}
}

// minSecretLen is the shortest secret, in bytes: as long as the tag.
const minSecretLen = 16

// tagLen is the length of a message's tag, in bytes.
const tagLen = 16

// errNoKeyring is for a nil *Keyring.
var errNoKeyring = errors.New(`every cluster needs a key: give all hosts the same one, as "openssl rand -hex 32" makes; see KeyFrom and NewKeyring`)

// A Keyring tags reports with one key and accepts several. It is immutable, and several goroutines may use
// it. Make it with [NewKeyring].
//
// To rotate a cluster's key, give all hosts the new key as a second one, then make it the first, then drop
// the old one. For each step give each host a new keyring, by [Transport.SetKeys] or a restart. Finish a step
// on all hosts before you begin the next.
type Keyring struct {
	order   []uint8 // key IDs in the given order
	secrets map[uint8][]byte
	macs    map[uint8]*sync.Pool // of *mac; making one costs several times as much as a tag
}

// A mac makes tags with one key.
type mac struct {
	hash.Hash
	sum [sha256.Size]byte
}

// NewKeyring returns a keyring that tags with the first key and accepts all.
func NewKeyring(keys ...Key) (*Keyring, error) {
	if len(keys) == 0 {
		return nil, fmt.Errorf("loadinfo: %w", errNoKeyring)
	}
	k := &Keyring{secrets: make(map[uint8][]byte, len(keys)), macs: make(map[uint8]*sync.Pool, len(keys))}
	for _, key := range keys {
		switch _, twice := k.secrets[key.ID]; {
		case key.ID == 0:
			return nil, fmt.Errorf("loadinfo: key ID 0 is reserved: use 1 to 255")
		case twice:
			return nil, fmt.Errorf("loadinfo: two keys have the ID %d", key.ID)
		case len(key.Secret) < minSecretLen:
			return nil, fmt.Errorf("loadinfo: the secret of key %d has %d bytes, fewer than %d",
				key.ID, len(key.Secret), minSecretLen)
		}
		secret := slices.Clone(key.Secret)
		k.secrets[key.ID] = secret
		k.macs[key.ID] = &sync.Pool{New: func() any { return &mac{Hash: hmac.New(sha256.New, secret)} }}
		k.order = append(k.order, key.ID)
	}
	return k, nil
}

// Derive returns a secret of 32 bytes for another purpose from each key, in the keys'
// order, by HKDF-SHA256 (RFC 5869). Such a secret does not reveal the key. Give each
// purpose its own name. A nil Keyring returns none.
func (k *Keyring) Derive(purpose string) (secrets [][]byte) {
	if k == nil {
		return nil
	}
	for _, id := range k.order {
		secret, err := hkdf.Key(sha256.New, k.secrets[id], nil, purpose, sha256.Size)
		if err != nil {
			panic(err) // fails only for more than 255 hashes' worth of bytes
		}
		secrets = append(secrets, secret)
	}
	return secrets
}

// sendID returns the ID of the key to tag with.
func (k *Keyring) sendID() uint8 { return k.order[0] }

// appendTag appends the tag of message to b.
func (k *Keyring) appendTag(b []byte, id uint8, message []byte) []byte {
	m := k.macs[id].Get().(*mac)
	defer k.macs[id].Put(m)
	m.Reset()
	m.Write(message)
	return append(b, m.Sum(m.sum[:0])[:tagLen]...)
}

// verify checks the tag of a message that names key id.
func (k *Keyring) verify(id uint8, message, tag []byte) error {
	if k.secrets[id] == nil {
		return fmt.Errorf("%w: the sender uses key %d", ErrKey, id)
	}
	if !hmac.Equal(k.appendTag(make([]byte, 0, tagLen), id, message), tag) {
		return ErrTag
	}
	return nil
}
