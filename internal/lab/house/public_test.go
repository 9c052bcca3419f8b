package house

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Importers cannot name what is internal, go doc does not show it, and it may change in any release. So no exported
// declaration mentions an internal package, except those of a door: a file door.go, and the methods of its Control.
func TestPublicAPINamesNothingInternal(t *testing.T) {
	public := patterns{"./dpr/...", "./lb/...", "./loadinfo/..."}
	var lines []string
	eachNamedFile(t, 0, func(pkg, name string, f *ast.File) {
		if !public.match(pkg) || name == "door.go" || slices.Contains(strings.Split(pkg, "/"), "internal") {
			return
		}
		for _, mention := range internalMentions(f) {
			lines = append(lines, pkg+": "+mention)
		}
	})
	slices.Sort(lines)
	report(t, slices.Compact(lines)) // some are there once per platform
}

// internalMentions returns a line for each use of an internal package in the exported declarations of a file.
func internalMentions(f *ast.File) (lines []string) {
	internal := internalImports(f)
	check := func(name string, node ast.Node) {
		ast.Inspect(node, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.StructType:
				n.Fields.List = slices.DeleteFunc(n.Fields.List, isPrivateField)
			case *ast.BlockStmt: // the body of a function literal
				return false
			case *ast.SelectorExpr:
				if pkg, ok := n.X.(*ast.Ident); ok && internal[pkg.Name] {
					lines = append(lines, name+" names "+pkg.Name+"."+n.Sel.Name)
				}
			}
			return true
		})
	}
	for _, decl := range f.Decls {
		switch d := decl.(type) {
		case *ast.FuncDecl:
			if of, ok := receiver(d); ok && d.Name.IsExported() && of != "Control." {
				check(of+d.Name.Name, d.Type)
			}
		case *ast.GenDecl:
			var explicit *ast.ValueSpec // a constant without a value repeats the last one that has one
			for _, spec := range d.Specs {
				switch s := spec.(type) {
				case *ast.TypeSpec:
					if s.Name.IsExported() {
						check(s.Name.Name, s)
					}
				case *ast.ValueSpec:
					if d.Tok == token.VAR || len(s.Values) > 0 {
						explicit = s
					}
					if i := slices.IndexFunc(s.Names, (*ast.Ident).IsExported); i >= 0 {
						check(s.Names[i].Name, explicit)
					}
				}
			}
		}
	}
	return lines
}

// internalImports returns the names by which a file knows internal packages.
func internalImports(f *ast.File) map[string]bool {
	names := make(map[string]bool)
	for _, spec := range f.Imports {
		imported := strings.Trim(spec.Path.Value, `"`)
		name := path.Base(imported)
		if spec.Name != nil {
			name = spec.Name.Name
		}
		names[name] = slices.Contains(strings.Split(imported, "/"), "internal")
	}
	return names
}

// isPrivateField reports whether importers cannot see a field. They see through embedded ones.
func isPrivateField(field *ast.Field) bool {
	return len(field.Names) > 0 && !slices.ContainsFunc(field.Names, (*ast.Ident).IsExported)
}

// The check finds each kind of mention, and none in what is private.
func TestInternalMentions(t *testing.T) {
	f, err := parser.ParseFile(token.NewFileSet(), "f.go", `package p

import (
	"time"

	"example.com/m/internal/x"
	y "example.com/m/internal/other"
)

type Alias = x.T

type Struct struct {
	x.Embedded
	Public  []y.Field
	private x.T
	Time    time.Time
}

type Interface interface{ M(x.Param) }

type hidden struct{ F x.T }

func Func() x.Result            { return x.Body() }
func (Struct) Method(x.Param)   {}
func (hidden) Method(x.Param)   {}
func private(x.Param)           {}

const (
	first = x.Base + iota
	Second
)

var Var, other = x.Value, 0
`, 0)
	require.NoError(t, err)
	require.Equal(t, []string{
		"Alias names x.T", "Struct names x.Embedded", "Struct names y.Field", "Interface names x.Param",
		"Func names x.Result", "Struct.Method names x.Param", "Second names x.Base", "Var names x.Value",
	}, internalMentions(f))
}
