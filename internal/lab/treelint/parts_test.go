package treelint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// nodeParts lists the packages that do the work of dpr/node.
var nodeParts = patterns{
	"./internal/cluster/flowsync",
	"./internal/cluster/frontends",
	"./internal/cluster/persist",
	"./internal/cluster/takeover",
	"./internal/eligibility/checks",
	"./internal/eligibility/probe",
	"./internal/load/checker",
	"./internal/load/notices",
	"./internal/node/controlplane/pickers",
	"./internal/node/wiring",
}

// The parts of the node own their state. So none has a field for a lock or an atomic that is somebody else's, and the
// node hands none a way back into the router: no pointer, method or closure.
func TestPartsDoNotPointIntoTheNode(t *testing.T) {
	var node []*ast.File
	eachFile(t, 0, func(pkg string, f *ast.File) {
		switch {
		case pkg == "./internal/node/controlplane":
			node = append(node, f)
		case nodeParts.match(pkg):
			for _, pointer := range findSharedLocks(f) {
				t.Error(pkg + " has a " + pointer + ": a part owns its locks, and gets values")
			}
		}
	})
	for _, leak := range findLeaks(node, nodeParts) {
		t.Error("./internal/node/controlplane passes " + leak + ": give the part a value, or another part")
	}
}

// findSharedLocks returns the types of the fields and parameters that point to something of package sync or atomic.
func findSharedLocks(f *ast.File) (list []string) {
	ast.Inspect(f, func(n ast.Node) bool {
		if field, ok := n.(*ast.Field); ok {
			if name := types.ExprString(field.Type); strings.HasPrefix(name, "*sync.") || strings.HasPrefix(name, "*atomic.") || name == "sync.Locker" {
				list = append(list, name)
			}
		}
		return true
	})
	return list
}

// findLeaks returns the arguments by which the files of a package would let one of the parts reach their own state.
func findLeaks(files []*ast.File, parts patterns) (list []string) {
	isPart := func(name string) bool {
		return slices.ContainsFunc(parts, func(part string) bool { return path.Base(part) == name })
	}
	methods, partFields := make(map[string]bool), make(map[string]bool)
	for _, f := range files {
		ast.Inspect(f, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.FuncDecl:
				if of, _ := receiver(n); of != "" {
					methods[of+n.Name.Name] = true
				}
			case *ast.Field:
				pkg, _, isImported := strings.Cut(strings.TrimPrefix(types.ExprString(n.Type), "*"), ".")
				for _, name := range n.Names {
					partFields[name.Name] = partFields[name.Name] || isImported && isPart(pkg)
				}
			}
			return true
		})
	}
	for _, f := range files {
		for _, decl := range f.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if !ok || fn.Recv == nil || len(fn.Recv.List[0].Names) == 0 {
				continue
			}
			self := fn.Recv.List[0].Names[0].Name
			of, _ := receiver(fn)
			leaks := func(arg ast.Expr) bool {
				_, isClosure := arg.(*ast.FuncLit)
				text := types.ExprString(arg)
				member, isMember := strings.CutPrefix(text, self+".")
				return isClosure || text == self || strings.HasPrefix(text, "&"+self+".") || isMember && (methods[of+member] || methods["components."+member]) // the controller and the loop embed the components
			}
			ast.Inspect(fn, func(n ast.Node) bool {
				callee, args := splitCall(n)
				names := strings.Split(callee, ".")
				if len(names) < 2 || !(len(names) == 2 && isPart(names[0]) || partFields[names[len(names)-2]]) {
					return true
				}
				for _, arg := range args {
					if leaks(arg) {
						list = append(list, types.ExprString(arg)+" to "+callee)
					}
				}
				return true
			})
		}
	}
	return list
}

// splitCall returns the function and the arguments of a call, or the type and the values of a composite literal.
func splitCall(n ast.Node) (callee string, args []ast.Expr) {
	switch n := n.(type) {
	case *ast.CallExpr:
		return types.ExprString(n.Fun), n.Args
	case *ast.CompositeLit:
		for _, value := range n.Elts {
			if pair, ok := value.(*ast.KeyValueExpr); ok {
				value = pair.Value
			}
			args = append(args, value)
		}
		if n.Type != nil {
			callee = types.ExprString(n.Type)
		}
	}
	return callee, args
}

func TestLeaksAreFound(t *testing.T) {
	f, err := parser.ParseFile(token.NewFileSet(), "f.go", `package node

type router struct {
	mu     sync.Mutex
	shared *atomic.Bool
	prober *probe.Prober
}

func (n *router) step() {
	probe.New(n, &n.mu, probe.Config{Send: n.step, Log: n.log, Call: n.channel.Call})
	n.prober.Observe(func() {}, n.step())
	other.New(n, n.step)
}
`, 0)
	require.NoError(t, err)
	require.Equal(t, []string{"*atomic.Bool"}, findSharedLocks(f))
	require.Equal(t, []string{"n to probe.New", "&n.mu to probe.New", "n.step to probe.Config", "(func() literal) to n.prober.Observe"},
		findLeaks([]*ast.File{f}, patterns{"./internal/eligibility/probe"}))
}
