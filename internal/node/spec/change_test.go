package spec

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestKeyChanges(t *testing.T) {
	type keys = []string
	a, b := strings.Repeat("0a", 16), strings.Repeat("0b", 16)
	with := func(list keys) *Spec {
		ring, err := reports.NewKeyring(list...)
		require.NoError(t, err)
		return &Spec{Identity: Identity{Keyring: ring}}
	}
	for name, tt := range map[string]struct {
		from, to keys
		ok       bool
	}{
		"add":                  {keys{a}, keys{a, b}, true},
		"swap":                 {keys{a, b}, keys{b, a}, true},
		"remove":               {keys{b, a}, keys{b}, true},
		"add and swap":         {keys{a}, keys{b, a}, false},
		"swap and remove":      {keys{a, b}, keys{b}, false},
		"spell it differently": {keys{a}, keys{strings.ToUpper(a) + "\n"}, true},
		"change the secret":    {keys{a}, keys{b}, false},
	} {
		require.Equal(t, tt.ok, with(tt.to).ValidateChange(with(tt.from)) == nil, name)
	}
	before, after := with(keys{a}), with(keys{b})
	require.NotEqual(t, before.Keyring.Signers(), after.Keyring.Signers())
	require.Equal(t, before.HashSeed(), after.HashSeed(), "hosts that start before and after a key change make the same choices")
	after.Cluster = "other"
	require.NotEqual(t, before.HashSeed(), after.HashSeed())
}
