package treelint

import (
	"encoding/json"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// root is the top of the tree, seen from this package.
const root = "../../.."

// A graph maps each package to its imports. Packages of this module are written as "./lb",
// and their imports are those of all platforms together. Packages of the standard library
// have no entries.
type graph map[string][]string

// packages returns the packages of this module, sorted.
func (g graph) packages() []string {
	own := maps.Keys(g)
	return slices.DeleteFunc(slices.Sorted(own), func(pkg string) bool { return !strings.HasPrefix(pkg, "./") })
}

// has reports whether a pattern matches any package of this module.
func (g graph) has(pattern string) bool {
	return slices.ContainsFunc(g.packages(), func(pkg string) bool { return matches(pattern, pkg) })
}

// readTree returns the imports of this module and of the modules it needs.
func readTree(t *testing.T) graph {
	t.Helper()
	module, g := modulePath(t), graph{}
	eachFile(t, parser.ImportsOnly, func(pkg string, f *ast.File) {
		g[pkg] = slices.Clip(g[pkg]) // a package without imports exists, too
		for _, spec := range f.Imports {
			imp, err := strconv.Unquote(spec.Path.Value)
			require.NoError(t, err)
			if own, ok := strings.CutPrefix(imp, module+"/"); ok {
				imp = "./" + own
			}
			g[pkg] = append(g[pkg], imp)
		}
	})
	require.NotEmpty(t, g)
	addNeeded(t, g, module)
	return g
}

// modulePath returns the module's path from go.mod.
func modulePath(t *testing.T) string {
	t.Helper()
	return readModFile(t, "go.mod").Module.Path
}

// eachFile parses the Go files of the tree, without tests, for all platforms. It calls fn
// with each file and its package.
func eachFile(t *testing.T, mode parser.Mode, fn func(pkg string, f *ast.File)) {
	t.Helper()
	eachNamedFile(t, mode, func(pkg, _ string, f *ast.File) { fn(pkg, f) })
}

// eachNamedFile is eachFile with the name that each file has in its folder.
func eachNamedFile(t *testing.T, mode parser.Mode, fn func(pkg, name string, f *ast.File)) {
	t.Helper()
	require.NoError(t, filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		switch name := d.Name(); {
		case err != nil:
			return err
		case d.IsDir() && path != root && isIgnoredFolder(name):
			return fs.SkipDir
		case d.IsDir() || !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go"):
			return nil
		}
		f, err := parseOnce(path, mode)
		if err != nil {
			return err
		}
		dir, err := filepath.Rel(root, filepath.Dir(path))
		fn("./"+filepath.ToSlash(dir), d.Name(), f)
		return err
	}))
}

// isIgnoredFolder reports whether the go command looks for no packages in a folder with this name.
func isIgnoredFolder(name string) bool {
	return name[0] == '.' || name[0] == '_' || name == "testdata"
}

// addNeeded adds the packages of other modules that this module's packages need on this
// platform.
func addNeeded(t *testing.T, g graph, module string) {
	t.Helper()
	out := goList(t, ".", "-e", "-deps", "-json=ImportPath,Imports,Standard", "work")
	for dec := json.NewDecoder(strings.NewReader(out)); dec.More(); {
		var pkg struct {
			ImportPath string
			Imports    []string
			Standard   bool
		}
		require.NoError(t, dec.Decode(&pkg))
		if !pkg.Standard && !strings.HasPrefix(pkg.ImportPath, module) {
			g[pkg.ImportPath] = pkg.Imports
		}
	}
}

// goList runs "go list" in a folder of the tree, and returns its output.
func goList(t *testing.T, folder string, arguments ...string) string {
	t.Helper()
	cmd := exec.Command("go", append([]string{"list"}, arguments...)...)
	cmd.Dir = filepath.Join(root, folder)
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	require.NoError(t, err)
	return string(out)
}

// parsed has the results of parseOnce, by its arguments.
var parsed sync.Map

// parseOnce parses a file. All rules share the result, so none may change it.
func parseOnce(path string, mode parser.Mode) (*ast.File, error) {
	parse, _ := parsed.LoadOrStore(fmt.Sprint(path, " ", mode), sync.OnceValues(func() (*ast.File, error) {
		return parser.ParseFile(token.NewFileSet(), path, nil, mode|parser.SkipObjectResolution)
	}))
	return parse.(func() (*ast.File, error))()
}
