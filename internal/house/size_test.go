package house

import (
	"fmt"
	"go/ast"
	"go/parser"
	"io/fs"
	"os"
	"strings"
	"testing"
	"unicode"

	"github.com/stretchr/testify/require"
)

// Nobody should have to keep much in mind at once. Split what outgrows a limit.
const (
	maxFileLines = 499
	maxFuncLines = 80
	maxMethods   = 60
	maxWords     = 2300 // ten minutes of reading
)

func TestCodeIsSmall(t *testing.T) {
	var lines []string
	check := func(name string, n, most int, unit string) {
		if n > most {
			lines = append(lines, fmt.Sprintf("%s has %d %s, more than %d: split it", name, n, unit, most))
		}
	}
	methods := map[string]int{}
	eachFile(t, parser.ParseComments, func(pkg string, f *ast.File) {
		if ast.IsGenerated(f) {
			return
		}
		file := positions.File(f.Pos())
		check(file.Name(), file.LineCount(), maxFileLines, "lines")
		for _, decl := range f.Decls {
			if fn, ok := decl.(*ast.FuncDecl); ok {
				of, _ := receiver(fn)
				check(pkg+": "+of+fn.Name.Name, file.Line(fn.End())-file.Line(fn.Pos())+1, maxFuncLines, "lines")
				if of != "" {
					methods[pkg+": "+strings.TrimSuffix(of, ".")]++
				}
			}
		}
	})
	for name, n := range methods {
		check(name, n, maxMethods, "methods")
	}
	report(t, lines)
}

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
