package treelint

import (
	"go/ast"
	"go/parser"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Another module cannot name an internal type, and go doc does not show it. So no public declaration has one, but for
// these.
var doors = []string{
	"./loadinfo: reports.Opener", // Transport, which programs only pass on
	"./loadinfo: reports.Sealed", // Table, which programs cannot implement
}

func TestPublicSignaturesNameNothingInternal(t *testing.T) {
	var found []string
	eachFile(t, parser.ParseComments, func(pkg string, f *ast.File) {
		if !isInternal(pkg) && !strings.HasPrefix(pkg, "./examples/") {
			for _, name := range internalNames(f) {
				found = append(found, pkg+": "+name)
			}
		}
	})
	require.ElementsMatch(t, doors, found)
}

func isInternal(pkg string) bool { return slices.Contains(strings.Split(pkg, "/"), "internal") }

// internalNames returns the names of internal packages that the exported declarations of a file show.
func internalNames(f *ast.File) (names []string) {
	internal := make(map[string]bool)
	for _, spec := range f.Imports {
		imported := strings.Trim(spec.Path.Value, `"`)
		name := path.Base(imported)
		if spec.Name != nil {
			name = spec.Name.Name
		}
		internal[name] = isInternal(imported)
	}
	var visit func(ast.Node) bool
	visit = func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.FuncDecl:
			_, isPublic := receiver(n)
			return isPublic && n.Name.IsExported()
		case *ast.BlockStmt:
			return false
		case *ast.TypeSpec:
			return n.Name.IsExported()
		case *ast.ValueSpec:
			return slices.ContainsFunc(n.Names, (*ast.Ident).IsExported)
		case *ast.StructType:
			for _, field := range n.Fields.List {
				if field.Names == nil || slices.ContainsFunc(field.Names, (*ast.Ident).IsExported) {
					ast.Inspect(field.Type, visit)
				}
			}
			return false
		case *ast.SelectorExpr:
			if pkg, ok := n.X.(*ast.Ident); ok && internal[pkg.Name] {
				names = append(names, pkg.Name+"."+n.Sel.Name)
			}
		}
		return true
	}
	ast.Inspect(f, visit)
	return names
}
