package rpc

import (
	"encoding/hex"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/reports"
)

// Hosts of different releases must derive the same keys. These were computed with another implementation of HKDF.
func TestKeysDoNotChange(t *testing.T) {
	ring, err := reports.NewKeyring("000102030405060708090a0b0c0d0e0f")
	require.NoError(t, err)
	k, err := newKeys("h1", ring)
	require.NoError(t, err)
	require.Equal(t, "1224175d53dc3641d76919a8ff3afd6e189b95ab4823710048bb711a7e48a80c", hex.EncodeToString(k.gateSecrets[0]))
	seed := derivePrivateKey(k.secrets[0], "h1").Seed()
	require.Equal(t, "f6fcfaf416873d8ae9f27b325d9674c5bebe08303a52f7764bfc190eb45588a9", hex.EncodeToString(seed))
}
