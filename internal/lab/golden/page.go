package golden

import (
	"fmt"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// RequirePage fails if a generated page of the manual does not have the text. With write, it rewrites the page instead.
// pkg is the folder of the calling test, which takes write from its flag -write.
func RequirePage(t *testing.T, pkg, file, text string, write bool) {
	t.Helper()
	command := fmt.Sprintf("go test ./%s -run %s -args -write", pkg, t.Name())
	text = fmt.Sprintf("This page is generated from the code by `%s`. Do not edit it.\n\n%s", command, text)
	if write {
		require.NoError(t, os.WriteFile(file, []byte(text), 0o644))
	}
	committed, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, text, string(committed), "%s is stale: run %s", file, command)
}
