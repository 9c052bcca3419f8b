package treelint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// clockless lists the packages that get the time as an argument, so that a test or a
// simulator controls it. They import package time only for Duration.
var clockless = patterns{"./lb/...", "./internal/flow/flowtable", "./internal/packet/header", "./internal/packet/checksum", "./internal/balance/hashing", "./loadinfo/forecast", "./internal/load/holtwinters", "./internal/cluster", "./internal/eligibility"}

// clocks lists the functions of package time that read or wait for the clock.
var clocks = []string{"After", "AfterFunc", "NewTicker", "NewTimer", "Now", "Since", "Sleep", "Tick", "Until"}

func TestNoClock(t *testing.T) {
	eachFile(t, 0, func(pkg string, f *ast.File) {
		if !clockless.match(pkg) {
			return
		}
		for _, use := range clockUses(f) {
			t.Errorf("%s must not use time.%s: time is an argument there", pkg, use)
		}
	})
}

// The state machine is tested by simulation, which is worth nothing if anything in it runs by itself.
func TestClusterStartsNoGoroutine(t *testing.T) {
	eachFile(t, 0, func(pkg string, f *ast.File) {
		if pkg != "./internal/cluster" {
			return
		}
		ast.Inspect(f, func(n ast.Node) bool {
			switch n.(type) {
			case *ast.GoStmt, *ast.ChanType:
				t.Error(pkg + " must have no go statement and no channel: ask the driver with a Request")
			}
			return true
		})
	})
}

func TestClockUses(t *testing.T) {
	tests := []struct {
		name, src string
		want      []string
	}{
		{"durations only", `import "time"; const d = time.Second; func f(time.Duration) {}`, nil},
		{"a call", `import "time"; var t = time.Now()`, []string{"Now"}},
		{"a value", `import "time"; var now = time.Since`, []string{"Since"}},
		{"another name", `import clock "time"; func f() { clock.Sleep(1) }`, []string{"Sleep"}},
		{"another package", `import "example.com/time"; var t = time.Now()`, nil},
		{"a dot import", `import . "time"`, []string{"*"}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			f, err := parser.ParseFile(token.NewFileSet(), "x.go", "package x\n"+tt.src, 0)
			require.NoError(t, err)
			require.Equal(t, tt.want, clockUses(f))
		})
	}
}

// clockUses returns the clock functions that the file uses, or "*" if a dot import hides
// them.
func clockUses(f *ast.File) (uses []string) {
	name := ""
	for _, spec := range f.Imports {
		switch {
		case spec.Path.Value != `"time"`:
		case spec.Name == nil:
			name = "time"
		case spec.Name.Name == ".":
			return []string{"*"}
		default:
			name = spec.Name.Name
		}
	}
	ast.Inspect(f, func(n ast.Node) bool {
		if sel, ok := n.(*ast.SelectorExpr); ok {
			if pkg, ok := sel.X.(*ast.Ident); ok && pkg.Name == name && slices.Contains(clocks, sel.Sel.Name) {
				uses = append(uses, sel.Sel.Name)
			}
		}
		return true
	})
	return uses
}

// A panic in one of the library's goroutines must not end the program, so package panics starts them all.
func TestLibraryCatchesPanicsOfItsGoroutines(t *testing.T) {
	skip.Long(t, "it reads the whole tree")
	exempt := map[string]string{
		"./internal/routine/panics/panics.go":        "it starts them",
		"./internal/platform/native/remove_linux.go": "Remove is a command, which runs without a node",
	}
	g, library := readTree(t), make(map[string]bool)
	for queue := []string{"./dpr/node", "./dpr/capture", "./loadinfo/gossip"}; len(queue) > 0; queue = queue[1:] {
		if !library[queue[0]] {
			library[queue[0]], queue = true, append(queue, g[queue[0]]...)
		}
	}
	eachNamedFile(t, 0, func(pkg, name string, f *ast.File) {
		ast.Inspect(f, func(n ast.Node) bool {
			_, starts := n.(*ast.GoStmt)
			if call, ok := n.(*ast.CallExpr); ok {
				method, ok := call.Fun.(*ast.SelectorExpr)
				starts = ok && method.Sel.Name == "Go" && len(call.Args) == 1
			}
			if starts && library[pkg] && exempt[pkg+"/"+name] == "" {
				t.Errorf("%s/%s starts a goroutine: use a panics.Group", pkg, name)
			}
			return true
		})
	})
	require.True(t, library["./internal/eligibility/probe"])
}
