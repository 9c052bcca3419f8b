package house

import (
	"fmt"
	"go/ast"
	"regexp"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// The engine's guide lists the files that a packet passes. A reader who follows the calls must never be sent back up.
func TestEngineIsReadFromTheTopDown(t *testing.T) {
	var order []string
	for _, row := range regexp.MustCompile(`(?m)^//\t(\w+\.go) `).FindAllStringSubmatch(read(t, "dpr/doc.go"), -1) {
		order = append(order, row[1])
	}
	require.Contains(t, order, "process.go")

	declaredIn := make(map[string][]string) // files, by the name of a function or method
	calls := make(map[string][]string)      // names, by file
	eachNamedFile(t, 0, func(pkg, file string, f *ast.File) {
		if pkg != "./dpr" {
			return
		}
		ast.Inspect(f, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.FuncDecl:
				declaredIn[n.Name.Name] = append(declaredIn[n.Name.Name], file)
			case *ast.CallExpr:
				calls[file] = append(calls[file], calledName(n))
			}
			return true
		})
	})

	var lines []string
	for position, file := range order {
		require.NotEmpty(t, calls[file], "the guide names %s", file)
		isNotEarlier := func(other string) bool { return !slices.Contains(order[:position], other) }
		for _, name := range calls[file] {
			// Methods of several types may have one name, and an exported name may be that of another package.
			files := declaredIn[name]
			if len(files) > 0 && !ast.IsExported(name) && !slices.ContainsFunc(files, isNotEarlier) {
				lines = append(lines, fmt.Sprintf("dpr/%s calls %s of %s, which comes earlier in the guide", file, name, files[0]))
			}
		}
	}
	report(t, lines)
}

func calledName(call *ast.CallExpr) string {
	switch f := call.Fun.(type) {
	case *ast.Ident:
		return f.Name
	case *ast.SelectorExpr:
		return f.Sel.Name
	}
	return ""
}
