package house

import (
	"io/fs"
	"os"
	"strings"
	"testing"
	"unicode"

	"github.com/stretchr/testify/require"
)

// maxWords is ten minutes of reading. Split a document that outgrows it.
const maxWords = 2300

func TestDocumentsAreShort(t *testing.T) {
	for _, pattern := range []string{"*.md", "docs/*.md"} {
		names, err := fs.Glob(os.DirFS(root), pattern)
		require.NoError(t, err)
		require.NotEmpty(t, names)
		for _, name := range names {
			words := 0
			for field := range strings.FieldsSeq(read(t, name)) {
				if strings.ContainsFunc(field, unicode.IsLetter) { // not the figures and rules of tables
					words++
				}
			}
			require.LessOrEqual(t, words, maxWords, "%s takes more than ten minutes to read", name)
		}
	}
}
