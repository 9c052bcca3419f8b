package policies

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Each exported type that has a method Build is in allPolicies, so that none escapes the common tests.
func TestAllPoliciesAreTested(t *testing.T) {
	tested := map[string]bool{"Stay": true} // it breaks the common rules on purpose
	for _, p := range allPolicies() {
		tested[reflect.Indirect(reflect.ValueOf(p)).Type().Name()] = true
	}

	declared := make(map[string]bool)
	files, err := filepath.Glob("*.go")
	require.NoError(t, err)
	for _, name := range files {
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		for _, decl := range file.Decls {
			method, isFunc := decl.(*ast.FuncDecl)
			if !isFunc || method.Recv == nil || method.Name.Name != "Build" {
				continue
			}
			if policy := strings.TrimPrefix(types.ExprString(method.Recv.List[0].Type), "*"); ast.IsExported(policy) {
				declared[policy] = true
			}
		}
	}
	require.Equal(t, declared, tested, "add each new policy to allPolicies")
}
