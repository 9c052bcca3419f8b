// Package golden tests that this build still reads and writes the JSON of a release. A golden file holds what the
// release wrote, so never edit one: add a file for a later release. It also keeps the generated pages of the manual current.
package golden

import (
	"encoding/json"
	"fmt"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// Read returns the text of a golden file.
func Read(t *testing.T, file string) []byte {
	t.Helper()
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	return text
}

// RequireKept requires that the JSON of decoded has each value of text, under the same keys. It may have further keys,
// since a release ignores those that it does not know.
func RequireKept(t *testing.T, text []byte, decoded any) {
	t.Helper()
	encoded, err := json.Marshal(decoded)
	require.NoError(t, err)
	got := valuesByPath(t, encoded)
	for path, want := range valuesByPath(t, text) {
		require.Contains(t, got, path, "a key of the release is lost")
		require.Equal(t, want, got[path], path)
	}
}

// valuesByPath returns the scalars of a JSON text, by paths such as "/records/0/id".
func valuesByPath(t *testing.T, text []byte) map[string]any {
	t.Helper()
	var root any
	require.NoError(t, json.Unmarshal(text, &root))
	values := make(map[string]any)
	addValues(values, "", root)
	return values
}

func addValues(values map[string]any, path string, value any) {
	switch value := value.(type) {
	case map[string]any:
		for key, element := range value {
			addValues(values, path+"/"+key, element)
		}
	case []any:
		for i, element := range value {
			addValues(values, fmt.Sprintf("%s/%d", path, i), element)
		}
	default:
		values[path] = value
	}
}
