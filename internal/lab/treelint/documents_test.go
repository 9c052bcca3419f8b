package treelint

import (
	"go/ast"
	"go/parser"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func read(t *testing.T, path string) string {
	t.Helper()
	b, err := os.ReadFile(filepath.Join(root, path))
	require.NoError(t, err)
	return string(b)
}

// The guide contains the example program unchanged, and the README's code is taken from the tree.
func TestEmbedding(t *testing.T) {
	_, program, ok := strings.Cut(read(t, "examples/webserver/main.go"), "\npackage main\n")
	require.True(t, ok)
	goBlock := regexp.MustCompile("(?s)```go\n(.*?)```")
	first := goBlock.FindStringSubmatch(read(t, "docs/EMBEDDING.md")) // .ci/run builds this block
	require.NotNil(t, first)
	require.Equal(t, "package main\n"+program, first[1], "copy examples/webserver/main.go into EMBEDDING.md")

	sources := program + read(t, "examples/router/main.go") + read(t, "examples/policy/main.go")
	blocks := goBlock.FindAllStringSubmatch(read(t, "README.md"), -1)
	require.NotEmpty(t, blocks)
	for _, block := range blocks {
		for line := range strings.Lines(block[1]) {
			code, _, _ := strings.Cut(strings.TrimSpace(line), " //")
			require.True(t, strings.Contains(sources, strings.TrimSpace(code)), "README.md has a line that the tree lacks: %s", code)
		}
	}
}

// Each example and each public package has one row in the README of the documents.
func TestReadmeListsAll(t *testing.T) {
	text, _, _ := strings.Cut(read(t, "docs/README.md"), "\n## Words that") // the glossary is a table, too
	list := tracked(t)
	entries := func(pattern string) (names []string) {
		for _, m := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
			names = append(names, m[1])
		}
		slices.Sort(names)
		return names
	}
	examples := slices.DeleteFunc(slices.Clone(list), func(dir string) bool {
		return !strings.HasPrefix(dir, "examples/") || strings.Count(dir, "/") > 1 // part of an example
	})
	require.Equal(t, examples, entries("(?m)^\\| \\[`examples/[a-z]+`\\]\\(\\.\\./(examples/[a-z]+)\\) \\| .+ \\| .+ \\|$"),
		"| [`examples/NAME`](../examples/NAME) | what it is | how to run it |")
	packages := slices.DeleteFunc(list, func(dir string) bool {
		return strings.HasPrefix(dir, "examples/") || strings.HasPrefix(dir, "internal/")
	})
	require.Equal(t, packages, entries("(?m)^\\| `([a-z/]+)` \\| .+ \\|$"), "| `PACKAGE` | what it is |")
}

// tracked returns the directories of packages, sorted, without uncommitted ones.
func tracked(t *testing.T) (dirs []string) {
	t.Helper()
	committed := func(string) bool { return true }
	if out, err := gitFiles(); err == nil {
		committed = func(dir string) bool { return dir == "." || strings.Contains(string(out), dir+"/") }
	}
	eachFile(t, parser.PackageClauseOnly, func(pkg string, _ *ast.File) {
		if dir := strings.TrimPrefix(pkg, "./"); committed(dir) {
			dirs = append(dirs, dir)
		}
	})
	slices.Sort(dirs)
	return slices.Compact(dirs)
}

// Links within the tree work, and no text mentions its author's home folder.
func TestDocuments(t *testing.T) {
	documents := []string{"README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "NOTICE", "internal/README.md"}
	found, err := os.ReadDir(filepath.Join(root, "docs"))
	require.NoError(t, err)
	for _, f := range found {
		if filepath.Ext(f.Name()) != ".png" { // its bytes may look like a link
			documents = append(documents, "docs/"+f.Name())
		}
	}
	link := regexp.MustCompile(`\]\(([^)#:]*)(?:#([^)]*))?\)`)
	home := regexp.MustCompile(`/(home|Users|root)/\S*`)
	for _, name := range documents {
		text := read(t, name)
		for _, m := range link.FindAllStringSubmatch(text, -1) {
			target := name
			if m[1] != "" {
				target = filepath.Join(filepath.Dir(name), m[1])
			}
			_, err := os.Stat(filepath.Join(root, target))
			require.NoError(t, err, "%s links to %s", name, m[1])
			if m[2] != "" {
				heading := regexp.MustCompile(`(?mi)^#+ ` + strings.ReplaceAll(m[2], "-", `\W+`) + `\??$`)
				linked := strings.NewReplacer("/", "", ".", "").Replace(read(t, target)) // HTTP/3 becomes http3, and v0.1 v01
				require.True(t, heading.MatchString(linked), "%s links to %s#%s", name, target, m[2])
			}
		}
		for i, line := range strings.Split(text, "\n") {
			if path := home.FindString(line); path != "" {
				t.Errorf("%s:%d: %s is in somebody's home folder: name a path that readers have", name, i+1, path)
			}
		}
	}
}
