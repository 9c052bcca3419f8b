package keygate

import (
	"encoding/hex"
	"testing"

	"github.com/stretchr/testify/require"
)

// Hosts of other releases check the proof, and read the verdict.
func TestProofDoesNotChange(t *testing.T) {
	require.Equal(t, "e62cd97c0bbde8f57f2e8e0d17754b44", hex.EncodeToString(prove([]byte("secret"), []byte("challenge"))))
	require.Equal(t, []byte{0, 1}, []byte{refused, admitted})
}
