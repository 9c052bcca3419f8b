//go:build linux

package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"go/token"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/cilium/ebpf"
)

// groupSize is how many mutants share an object. More would make each load slower.
const groupSize = 64

// cSwitches comes before the C source. The verifier reads _mutant, and removes the other mutants.
const cSwitches = `const volatile int _mutant = -1;
volatile char _reached[%d];
#define _on(id) (%s)
#define _moved(id, op, a, b) ({ __auto_type _a = (a) + 0; __auto_type _b = (b) + 0; _a == _b && _on(id) ? !(0 op 0) : _a op _b; })
#include "%s"
`

// loader replaces the object that bpf2go has embedded. CAROM_MUTANT is "none", the ID of a mutant,
// "control" for the latest group with no mutant on, or "trace" and the ID of a map for _reached.
const loader = `package %s

import ("io"; "os"; "strconv"; "strings"; "github.com/cilium/ebpf")

var _object, _mapID, _trace = strings.Cut(os.Getenv("CAROM_MUTANT"), " ")

var _reached = func() *ebpf.Map {
	id, _ := strconv.Atoi(_mapID)
	m, _ := ebpf.NewMapFromID(ebpf.MapID(id))
	return m
}()

var _bytes, _ = os.ReadFile(%q + "/" + _object + ".o")

func _load(original io.ReaderAt) (*ebpf.CollectionSpec, error) {
	if _bytes == nil { return ebpf.LoadCollectionSpecFromReader(original) }
	spec, err := ebpf.LoadCollectionSpecFromReader(strings.NewReader(string(_bytes)))
	if err != nil { return nil, err }
	if id, err := strconv.Atoi(_object); err == nil { return spec, spec.Variables["_mutant"].Set(int32(id)) }
	for _, p := range spec.Programs {
		if _trace { p.Instructions.AssociateMap(".bss", _reached) }
	}
	return spec, nil
}
`

// clang has the flags that the packages give to bpf2go.
func (p *pkg) clang(args ...string) *exec.Cmd {
	flags := []string{"-O2", "-g", "-w", "-target", "bpfel", "-mcpu=v1", "-I" + filepath.Dir(p.program), "-I/usr/include/x86_64-linux-gnu"}
	return command("clang", append(flags, args...)...)
}

// A cNode is a node of clang's syntax tree.
type cNode struct {
	Kind, Name, Opcode string
	Loc                cToken
	Range              struct{ Begin, End cToken }
	Inner              []*cNode
}

type cToken struct {
	Offset, TokLen int
	ExpansionLoc   *cToken // the name of the macro that it comes from
}

// parseBPF replaces the mutants of p with those of the program in its folder bpf, if any.
func (p *pkg) parseBPF() error {
	p.mutants = nil
	paths, _ := filepath.Glob(filepath.Join(p.Dir, "bpf", "*.[ch]"))
	for _, path := range paths {
		src, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		if p.sources[path] = string(src); filepath.Ext(path) == ".c" {
			p.program = path
		}
	}
	if p.program == "" {
		return nil
	}
	var unit cNode
	tree, err := p.clang("-fsyntax-only", "-Xclang", "-ast-dump=json", p.program).Output()
	if err := cmp.Or(err, json.Unmarshal(tree, &unit)); err != nil {
		return err
	}
	for _, path := range paths {
		for _, n := range unit.Inner { // most nodes do not name their file
			if src := p.sources[path]; n.Kind == "FunctionDecl" && strings.HasPrefix(src[min(n.Loc.Offset, len(src)):], n.Name+"(") {
				(&cFinder{p, path, src, n.Name}).visit(n)
			}
		}
	}
	return nil
}

// A cFinder is a finder for one C function.
type cFinder struct {
	*pkg
	path, src, function string
}

func (f *cFinder) visit(n *cNode) {
	if begin, end := n.Range.Begin.ExpansionLoc, n.Range.End.ExpansionLoc; begin != nil && end != nil && *begin == *end {
		return // inside of a macro
	}
	switch n.Kind {
	case "CompoundStmt":
		f.statements(n.Inner)
	case "ForStmt", "CaseStmt":
		f.statements(n.Inner[len(n.Inner)-1:])
	case "IfStmt":
		f.statements(n.Inner[1:])
		fallthrough
	case "ConditionalOperator":
		f.wrap(n.Inner[0], "negate", "((", ") ? !_on(ID) : _on(ID))")
		f.wrap(n.Inner[0], "never", "((", ") && !_on(ID))")
	case "BinaryOperator":
		f.operator(n)
	case "OpaqueValueExpr":
		return // a repetition of a in a ?: b
	}
	for _, inner := range n.Inner {
		f.visit(inner)
	}
}

func (f *cFinder) statements(list []*cNode) {
	for _, s := range list {
		if !strings.HasSuffix(s.Kind, "Stmt") { // an expression
			f.wrap(s, "drop", "({ if (!_on(ID)) ", "; })")
		}
	}
}

func (f *cFinder) operator(n *cNode) {
	for _, x := range n.Inner {
		if n.Opcode == "&&" && x.Opcode != "&&" {
			f.wrap(x, "always", "((", ") || _on(ID))")
		} else if n.Opcode == "||" && x.Opcode != "||" {
			f.wrap(x, "never", "((", ") && !_on(ID))")
		}
	}
	switch n.Opcode {
	case "<", "<=", ">", ">=":
		_, left := f.span(n.Inner[0])
		right, _ := f.span(n.Inner[1])
		m := f.wrap(n, "move the boundary of", "_moved(ID, "+n.Opcode+", ", ")")
		m.edits = append(m.edits, edit{at: left, cut: right - left, text: ","})
	case "+", "-":
		f.wrap(n, "add 1 to", "(", " + _on(ID))")
	}
}

// span returns the offsets of a node, including the arguments of a macro at its end.
func (f *cFinder) span(n *cNode) (from, to int) {
	last := cmp.Or(n.Range.End.ExpansionLoc, &n.Range.End)
	to = last.Offset + last.TokLen
	for depth := 0; depth > 0 || f.src[to] == '('; to++ {
		depth += map[byte]int{'(': 1, ')': -1}[f.src[to]]
	}
	return cmp.Or(n.Range.Begin.ExpansionLoc, &n.Range.Begin).Offset, to
}

func (f *cFinder) wrap(n *cNode, verb, before, after string) *mutant {
	from, to := f.span(n)
	order := len(f.mutants) + 1
	m := &mutant{
		place:    token.Position{Filename: f.path, Line: 1 + strings.Count(f.src[:from], "\n")},
		function: f.function,
		change:   fmt.Sprintf("%s: %s `%.100s`", f.function, verb, strings.Join(strings.Fields(f.src[from:to]), " ")),
		edits:    []edit{{at: from, order: order, text: before}, {at: to, order: -order, text: after}},
	}
	f.mutants = append(f.mutants, m)
	return m
}

// overlayBPF changes the Go files so that they load objects from the folder tmp.
func (p *pkg) overlayBPF(files map[string]string, tmp string) {
	for path, text := range files {
		files[path] = strings.Replace(text, "ebpf.LoadCollectionSpecFromReader(reader)", "_load(reader)", 1)
	}
	files[filepath.Join(p.Dir, switchFile)] = fmt.Sprintf(loader, p.Name, tmp)
}

// compile makes an object from the sources in tmp. The expression on tells whether mutant id is on.
func (p *pkg) compile(tmp, object, on string) error {
	// Otherwise the compiler may undo mutants whose behaviour is undefined, such as a dropped assignment.
	cmd := p.clang("-ftrivial-auto-var-init=pattern", "-fno-delete-null-pointer-checks", "-xc", "-c", "-", "-o", filepath.Join(tmp, object+".o"))
	cmd.Stdin = strings.NewReader(fmt.Sprintf(cSwitches, len(p.mutants), on, filepath.Join(tmp, filepath.Base(p.program))))
	return cmd.Run()
}

// traceBPF runs a batch, and adds to its output which mutants it has reached.
func (s *suite) traceBPF(b batch) result {
	m, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: uint32(s.bpf), MaxEntries: 1})
	if err != nil {
		return result{output: err.Error(), failed: true}
	}
	defer m.Close()
	info, err := m.Info()
	if err != nil {
		return result{output: err.Error(), failed: true}
	}
	mapID, _ := info.ID()
	r := s.run(b, fmt.Sprint("trace ", mapID))
	marks, _ := m.LookupBytes(uint32(0)) // an array has all its entries
	for id, mark := range marks {
		if mark != 0 {
			r.output += fmt.Sprintln("reached mutant", id)
		}
	}
	return r
}

// prepareBPF compiles all mutants. The test that reaches most of them is the control. It also
// gets those that no test reaches, since the verifier may reject them.
func (s *suite) prepareBPF(p *pkg) error {
	var control batch
	counts := map[string]int{}
	for _, b := range slices.Concat(slices.Collect(maps.Values(s.reaching))...) {
		if counts[b.names[0]]++; control.names == nil || counts[b.names[0]] > counts[control.names[0]] {
			control = b
		}
	}
	if control.names == nil {
		return nil
	}
	for id := range p.mutants {
		if s.reaching[id] == nil {
			s.reaching[id] = []batch{control}
		}
	}
	for id := 0; id < len(p.mutants); id += groupSize {
		if err := s.compileGroup(p, id, min(id+groupSize, len(p.mutants)), control); err != nil {
			return err
		}
	}
	return nil
}

// compileGroup puts a range of mutants into one object. If the control fails with none of them
// on, the switches are too much for the verifier, and the group is split. One mutant needs no switch.
func (s *suite) compileGroup(p *pkg, from, to int, control batch) error {
	if to == from+1 {
		return p.compile(s.tmp, strconv.Itoa(from), fmt.Sprint("id == ", from))
	}
	err := p.compile(s.tmp, "control", fmt.Sprintf("%d <= id && id < %d && _mutant == id", from, to))
	if half := (from + to) / 2; err != nil || s.run(control, "control").failed {
		return cmp.Or(s.compileGroup(p, from, half, control), s.compileGroup(p, half, to, control))
	}
	object := filepath.Join(s.tmp, "control.o")
	for id := from; id < to; id++ {
		err = cmp.Or(err, os.Link(object, filepath.Join(s.tmp, fmt.Sprint(id, ".o"))))
	}
	return cmp.Or(err, os.Remove(object))
}
