//go:build linux

package main

import (
	"fmt"
	"go/ast"
	"go/token"
	"go/types"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// switches is added to each package. CAROM_MUTANT is the ID of the mutant that is on. With
// "trace", none is on, and each prints its ID when it would first have made a difference.
const switches = `package %s

import ("cmp"; "os"; "strconv")

var _trace = os.Getenv("CAROM_MUTANT") == "trace"

var _armed = func() (armed [%d]bool) {
	on, err := strconv.Atoi(os.Getenv("CAROM_MUTANT"))
	for id := range armed { armed[id] = _trace || err == nil && id == on }
	return armed
}()

//go:noinline
//go:norace
func _reached(id int) bool {
	if _trace { _armed[id] = false; println("reached mutant", id) }
	return !_trace
}

//go:norace
func _on(id int) bool { return _armed[id] && _reached(id) }
func _one(id int) uint { if _on(id) { return 1 }; return 0 }
func _not(id int, v bool) bool { return v != _on(id) }
func _less[T cmp.Ordered](id int, orEqual bool, a, b T) bool { return a < b || a == b && orEqual != _on(id) }
func _more[T cmp.Ordered](id int, orEqual bool, a, b T) bool { return a > b || a == b && orEqual != _on(id) }
func _next[T ~int | ~int8 | ~int16 | ~int32 | ~int64 | ~uint | ~uint8 | ~uint16 | ~uint32 | ~uint64 | ~uintptr](id int, v T) T {
	if _on(id) { v++ }
	return v
}
`

// A mutant is one small change.
type mutant struct {
	place    token.Position
	function string
	change   string
	edits    []edit
	lock     bool // it takes the race detector to notice it
}

func (m *mutant) String() string {
	dir, file := filepath.Split(m.place.Filename)
	return fmt.Sprintf("%s/%s:%d: %s", filepath.Base(dir), file, m.place.Line, m.change)
}

// An edit replaces cut bytes at an offset with text, in which ID stands for the mutant's.
type edit struct {
	at, cut int
	order   int // among edits at the same offset, so that brackets nest
	text    string
}

// A finder adds mutants to a package. It must visit outer nodes before inner ones.
type finder struct {
	*pkg
	fset     *token.FileSet
	info     types.Info
	function string
	unused   map[ast.Expr]bool // results beside a failure, which no caller looks at
}

func (f *finder) visit(n ast.Node) bool {
	if e, ok := n.(ast.Expr); ok && f.info.Types[e].Value != nil {
		f.constant(e)
		return false
	}
	switch n := n.(type) {
	case *ast.GenDecl:
		return n.Tok == token.VAR
	case *ast.ArrayType:
		return false // its length must stay constant
	case *ast.KeyValueExpr: // so must an index
		ast.Inspect(n.Value, f.visit)
		return false
	case *ast.ReturnStmt:
		if last := len(n.Results) - 1; last > 0 && f.isFailure(n.Results[last]) {
			for _, e := range n.Results[:last] {
				f.unused[e] = true
			}
		}
	case *ast.FuncDecl:
		f.function = n.Name.Name
		if n.Body != nil {
			f.locks(n.Body)
			ast.Inspect(n.Body, f.visit)
		}
		f.function = ""
		return false
	case *ast.BlockStmt:
		f.statements(n.List)
	case *ast.CaseClause:
		f.statements(n.Body)
	case *ast.CommClause:
		f.statements(n.Body)
	case *ast.IfStmt:
		f.conditions(n.Cond)
	case *ast.SwitchStmt:
		if n.Tag == nil {
			for _, c := range n.Body.List {
				f.conditions(c.(*ast.CaseClause).List...)
			}
		}
	case *ast.BinaryExpr:
		f.operator(n)
	}
	return true
}

func (f *finder) isFailure(e ast.Expr) bool {
	return f.text(e) == "false" || f.info.TypeOf(e).String() == "error"
}

// constant flips a truth value, doubles a time or a fraction, and adds 1 to another number. Shifts
// of constants take their type from the context, so the type need not be named.
func (f *finder) constant(e ast.Expr) {
	c := f.info.Types[e]
	b, ok := c.Type.Underlying().(*types.Basic)
	var after string
	switch isTime := c.Type.String() == "time.Duration"; {
	case !ok || f.unused[e] || (isTime || b.Info()&types.IsFloat != 0) && c.Value.String() == "0":
		return
	case b.Info()&types.IsBoolean != 0:
		after = ") != _on(ID))"
	case isTime:
		after = ") << _one(ID))"
	case c.Type.String() == "float64":
		after = ") * float64(1+_one(ID)))"
	case b.Info()&types.IsInteger != 0:
		after = ") + 1>>(1-_one(ID)))"
	default:
		return
	}
	m := f.wrap(e, "change", "((", after)
	before := f.sources[m.place.Filename][m.place.Offset-m.place.Column+1 : m.place.Offset]
	m.change += fmt.Sprintf(" after `%s`", strings.TrimSpace(before[max(0, len(before)-40):]))
}

var locking = regexp.MustCompile(`^(?:defer )?(\S+)\.R?(?:Lock|Unlock)\(\)$`)

// locks adds a mutant for each mutex that a function locks and unlocks, in which it does neither.
func (f *finder) locks(body *ast.BlockStmt) {
	uses := map[string][]ast.Node{}
	for n := range ast.Preorder(body) {
		if _, ok := n.(ast.Stmt); ok {
			if m := locking.FindStringSubmatch(f.text(n)); m != nil {
				uses[m[1]] = append(uses[m[1]], n)
			}
		}
	}
	for _, mutex := range slices.Sorted(maps.Keys(uses)) {
		if list := uses[mutex]; len(list) > 1 {
			m := f.wrap(list[0], "do without", "if !_on(ID) { ", " }")
			for _, n := range list[1:] {
				before, after := m.edits[0], m.edits[1]
				before.at, after.at = f.offset(n.Pos()), f.offset(n.End())
				m.edits = append(m.edits, before, after)
			}
			m.lock = true
		}
	}
}

// kept matches statements that are never dropped. Without a panic a function may not
// compile, and dropping one half of a lock is noticed too easily to count.
var kept = regexp.MustCompile(`^panic\(|^_ = [\w.]+\[|\.R?(Lock|Unlock)\(\)$`)

func (f *finder) statements(list []ast.Stmt) {
	for _, s := range list {
		switch s.(type) {
		case *ast.AssignStmt, *ast.ExprStmt, *ast.IncDecStmt, *ast.SendStmt, *ast.DeferStmt, *ast.GoStmt:
			if a, ok := s.(*ast.AssignStmt); (!ok || a.Tok != token.DEFINE) && !kept.MatchString(f.text(s)) {
				f.wrap(s, "drop", "if !_on(ID) { ", " }")
			}
		}
	}
}

func (f *finder) conditions(list ...ast.Expr) {
	for _, e := range list {
		f.wrap(e, "negate", "_not(ID, ", ")")
		f.never(e)
	}
}

func (f *finder) never(e ast.Expr)  { f.wrap(e, "never", "((", ") && !_on(ID))") }
func (f *finder) always(e ast.Expr) { f.wrap(e, "always", "((", ") || _on(ID))") }

var comparisons = map[token.Token]string{
	token.LSS: "_less(ID, false, ", token.LEQ: "_less(ID, true, ",
	token.GTR: "_more(ID, false, ", token.GEQ: "_more(ID, true, ",
}

func (f *finder) operator(e *ast.BinaryExpr) {
	switch {
	case e.Op == token.LAND:
		operands(e, f.always)
	case e.Op == token.LOR:
		operands(e, f.never)
	case strings.Contains(f.text(e), "<<"):
		// 1<<n takes its type from its context, which it would lose as an argument.
	case comparisons[e.Op] != "":
		m := f.wrap(e, "move the boundary of", comparisons[e.Op], ")")
		m.edits = append(m.edits, edit{at: f.offset(e.OpPos), cut: len(e.Op.String()), text: ","})
	case e.Op == token.ADD || e.Op == token.SUB:
		// A nanosecond more changes nothing.
		t := f.info.TypeOf(e)
		if b, ok := t.Underlying().(*types.Basic); ok && b.Info()&types.IsInteger != 0 && t.String() != "time.Duration" {
			f.wrap(e, "add 1 to", "_next(ID, ", ")")
		}
	}
}

// operands calls fn for the operands of e, except those that continue a chain like a && b && c.
func operands(e *ast.BinaryExpr, fn func(ast.Expr)) {
	for _, x := range []ast.Expr{e.X, e.Y} {
		if b, ok := x.(*ast.BinaryExpr); !ok || b.Op != e.Op {
			fn(x)
		}
	}
}

// wrap adds a mutant that puts text before and after a node.
func (f *finder) wrap(n ast.Node, verb, before, after string) *mutant {
	order := len(f.mutants) + 1
	m := &mutant{
		place:    f.fset.Position(n.Pos()),
		function: f.function,
		change:   fmt.Sprintf("%s: %s `%.100s`", f.function, verb, f.text(n)),
		edits:    []edit{{at: f.offset(n.Pos()), order: order, text: before}, {at: f.offset(n.End()), order: -order, text: after}},
	}
	f.mutants = append(f.mutants, m)
	return m
}

func (f *finder) offset(p token.Pos) int { return f.fset.Position(p).Offset }

// text returns the source of a node on one line.
func (f *finder) text(n ast.Node) string {
	src := f.sources[f.fset.File(n.Pos()).Name()]
	return strings.Join(strings.Fields(src[f.offset(n.Pos()):f.offset(n.End())]), " ")
}
