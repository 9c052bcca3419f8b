package house

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/types"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Users must read past every exported name, and we must keep it. Before you raise a limit, see
// whether the name can go into an internal package.
const (
	maxExported         = 350 // top-level names in all public packages
	maxInterfaceMethods = 6
)

// With -v this prints the size of each package. Add "-args -tree DIR" for another checkout. It
// counts the files of all platforms, without tests and generated files.
func TestExportsAreFew(t *testing.T) {
	lines, names := map[string]int{}, map[string][]string{}
	eachFile(t, parser.ParseComments, func(pkg string, f *ast.File) {
		if ast.IsGenerated(f) {
			return
		}
		lines[pkg] += positions.File(f.Pos()).LineCount()
		if library.match(pkg) {
			names[pkg] = append(names[pkg], exportedBy(f)...)
		}
	})
	const row = "%-28s %6v %9v %19v\n"
	fmt.Fprintf(t.Output(), row, "package", "lines", "top-level", "methods and fields")
	var allLines, allTop, allMembers int
	for _, pkg := range slices.Sorted(maps.Keys(lines)) {
		all := slices.Compact(slices.Sorted(slices.Values(names[pkg])))
		top := len(slices.DeleteFunc(all, func(name string) bool { return strings.Contains(name, ".") }))
		fmt.Fprintf(t.Output(), row, pkg, lines[pkg], top, len(all)-top)
		if library.match(pkg) {
			allLines, allTop, allMembers = allLines+lines[pkg], allTop+top, allMembers+len(all)-top
		}
	}
	fmt.Fprintf(t.Output(), row, "all public packages", allLines, allTop, allMembers)
	require.Positive(t, allTop)
	require.LessOrEqual(t, allTop, maxExported, "too many exported names")
}

// Whoever implements an interface must understand all its methods, including embedded ones.
func TestInterfacesAreSmall(t *testing.T) {
	t.Parallel()
	imports := compiled(t, []string{"./dpr/node"})
	pkg, err := imports.Import(modulePath(t) + "/dpr/node")
	require.NoError(t, err)
	for _, name := range []string{"Kernel", "Tunnel"} {
		methods := pkg.Scope().Lookup(name).Type().Underlying().(*types.Interface).NumMethods()
		require.LessOrEqual(t, methods, maxInterfaceMethods, "node.%s has too many methods", name)
	}
}

// library matches the packages that users can import.
var library = patterns{"./...", "!./internal/...", "!./examples/..."}

// exportedBy returns the names that a file exports. Methods and fields have the form "Type.Name".
func exportedBy(f *ast.File) (names []string) {
	of := ""
	add := func(ids ...*ast.Ident) {
		for _, id := range ids {
			if id.IsExported() {
				names = append(names, of+id.Name)
			}
		}
	}
	ast.Inspect(f, func(n ast.Node) (descend bool) {
		switch n := n.(type) {
		case *ast.FuncDecl:
			var exported bool
			if of, exported = receiver(n); exported {
				add(n.Name)
			}
		case *ast.ValueSpec:
			of = ""
			add(n.Names...)
		case *ast.TypeSpec:
			of = ""
			add(n.Name)
			of = n.Name.Name + "."
			return n.Name.IsExported()
		case *ast.Field:
			add(n.Names...)
		default:
			return true
		}
		return false
	})
	return names
}
