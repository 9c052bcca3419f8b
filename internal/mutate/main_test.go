//go:build linux

package main

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/skip"
)

const (
	subject = `package p

var calls int

func Next(n int) int {
	calls++
	if n < 0 || n >= 10 {
		return 0
	}
	return n + 1
}

func Count(n int) (i int) {
	for i != n {
		i++
	}
	return i
}
`
	subjectTests = `package p

import "testing"

func TestWeak(t *testing.T) {
	if Next(0) != 1 || Next(20) != 0 || Count(2) != 2 {
		t.Fail()
	}
}

func TestBroken(t *testing.T) { t.Error(Next(-5), Next(10)) }
`
)

// A failure and an endless loop count as noticed. A test that always fails notices nothing.
func TestSurvivorsAreListed(t *testing.T) {
	skip.Long(t, "it compiles a package, and lets a mutant loop")
	skip.Missing(t, leaveNetwork())
	dir, err := os.MkdirTemp("", "p") // the user nobody cannot enter t.TempDir
	require.NoError(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	require.NoError(t, os.Chmod(dir, 0o755))
	t.Chdir(dir)
	for name, text := range map[string]string{"go.mod": "module p\ngo 1.24\n", "p.go": subject, "p_test.go": subjectTests} {
		require.NoError(t, os.WriteFile(name, []byte(text), 0o644))
	}
	var out strings.Builder
	require.NoError(t, run(&out, []string{"."}, &selection{match: *regexp.MustCompile(""), run: "Test"}))
	require.Equal(t, "p.go:7: Next: never `n < 0`\n"+
		"p.go:7: Next: move the boundary of `n >= 10`\n"+
		"p.go:6: Next: drop `calls++`\n"+
		"p.go:7: Next: change `10` after `if n < 0 || n >=`\n"+
		"\nmutants noticed\n     13       9  p\n", strings.ReplaceAll(out.String(), filepath.Base(dir)+"/", ""))
}

// Macros are not entered, and the source with all mutants in it compiles.
func TestMutantsOfC(t *testing.T) {
	skip.Long(t, "it runs clang")
	skip.Without(t, "clang")
	p := &pkg{Dir: t.TempDir(), sources: map[string]string{}}
	path := filepath.Join(p.Dir, "bpf", "p.c")
	require.NoError(t, os.Mkdir(filepath.Dir(path), 0o755))
	require.NoError(t, os.WriteFile(path, []byte("#define M(x) (x + 1)\nint f(int n) { if (n && n < M((2))) n = n - 1; return n; }\n"), 0o644))
	require.NoError(t, p.parseBPF())
	var changes []string
	for _, m := range p.mutants {
		changes = append(changes, strings.TrimPrefix(m.String(), "bpf/p.c:2: f: "))
	}
	require.ElementsMatch(t, []string{
		"negate `n && n < M((2))`", "never `n && n < M((2))`", "always `n`", "always `n < M((2))`",
		"move the boundary of `n < M((2))`", "drop `n = n - 1`", "add 1 to `n - 1`",
	}, changes)
	require.NoError(t, os.WriteFile(path, []byte(p.rewrite(path)), 0o644))
	require.NoError(t, p.compile(filepath.Dir(path), "all", "_mutant == id"))
}
