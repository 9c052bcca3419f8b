package house

import (
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The files of these packages do not call each other in a circle. So a reader can follow a
// packet or a report downwards: no call leads back to a file that it came through.
func TestCallsLeadDown(t *testing.T) {
	t.Parallel()
	pkgs := []string{"./dpr", "./loadinfo"}
	imports := compiled(t, pkgs)
	for _, pkg := range pkgs {
		paths, err := filepath.Glob(filepath.Join(root, pkg, "*.go"))
		require.NoError(t, err)
		require.NotEmpty(t, paths, pkg)
		sources := map[string]string{}
		for _, path := range paths {
			if name := pkg + "/" + filepath.Base(path); !strings.HasSuffix(name, "_test.go") {
				sources[name] = read(t, name)
			}
		}
		report(t, circles(t, sources, imports))
	}
}

func TestCircles(t *testing.T) {
	sources := map[string]string{
		"a.go": "package x; type T int; func (T) up() {}; func a() { b() }",
		"b.go": "package x; func b() { c(0) }",
		"c.go": "package x; func c(t T) {}",
	}
	require.Empty(t, circles(t, sources, nil))
	sources["c.go"] = "package x; func c(t T) { t.up() }"
	require.Contains(t, circles(t, sources, nil), "c.go calls up in a.go, which leads back to it: move a function, so that calls lead down")
}

// circles returns the calls between the files of a package that are part of a circle.
func circles(t *testing.T, sources map[string]string, imports types.Importer) (lines []string) {
	g := calls(t, sources, imports)
	for from := range g {
		for to, names := range g[from] {
			if g.leads(to, from, map[string]bool{}) {
				slices.Sort(names)
				lines = append(lines, fmt.Sprintf("%s calls %s in %s, which leads back to it: move a function, so that calls lead down",
					from, strings.Join(slices.Compact(names), ", "), to))
			}
		}
	}
	slices.Sort(lines)
	return lines
}

// A callGraph has the names of the functions that one file uses of another.
type callGraph map[string]map[string][]string

func calls(t *testing.T, sources map[string]string, imports types.Importer) callGraph {
	fset, g := token.NewFileSet(), callGraph{}
	var files []*ast.File
	for _, name := range slices.Sorted(maps.Keys(sources)) {
		f, err := parser.ParseFile(fset, name, sources[name], 0)
		require.NoError(t, err)
		files, g[name] = append(files, f), map[string][]string{}
	}
	info := types.Info{Uses: map[*ast.Ident]types.Object{}}
	cfg := types.Config{Importer: imports}
	pkg, err := cfg.Check("", fset, files, &info)
	require.NoError(t, err)
	for use, object := range info.Uses {
		if fn, ok := object.(*types.Func); ok && fn.Pkg() == pkg && !abstract(fn) {
			if from, to := fset.File(use.Pos()).Name(), fset.File(fn.Pos()).Name(); from != to {
				g[from][to] = append(g[from][to], fn.Name())
			}
		}
	}
	return g
}

// abstract reports whether fn is a method of an interface, and so has no code in its file.
func abstract(fn *types.Func) bool {
	recv := fn.Signature().Recv()
	return recv != nil && types.IsInterface(recv.Type())
}

func (g callGraph) leads(from, to string, seen map[string]bool) bool {
	seen[from] = true
	for next := range g[from] {
		if next == to || !seen[next] && g.leads(next, to, seen) {
			return true
		}
	}
	return false
}

// compiled returns an importer for all that the packages depend on, from the build cache.
func compiled(t *testing.T, pkgs []string) types.Importer {
	cmd := exec.Command("go", append([]string{"list", "-deps", "-export", "-f", "{{.ImportPath}} {{.Export}}"}, pkgs...)...)
	cmd.Dir, cmd.Stderr = root, t.Output()
	out, err := cmd.Output()
	require.NoError(t, err)
	files := map[string]string{}
	for line := range strings.Lines(string(out)) {
		pkg, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		files[pkg] = file
	}
	return importer.ForCompiler(token.NewFileSet(), "gc", func(pkg string) (io.ReadCloser, error) { return os.Open(files[pkg]) })
}
