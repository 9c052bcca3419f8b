package house

import (
	"go/ast"
	"go/doc"
	"go/parser"
	"go/token"
	"maps"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// notPromised is in the first sentence of the comment of each public name that serves only this module.
const notPromised = "(not promised)"

// experimental is in the comment of each name or package that programs may use, although it may change.
const experimental = "is experimental"

// A reader of go doc does not see the name of a file, so each name in a file control.go says that it is not promised.
// The members of such a type would bury the library, so go doc must not show them at all.
// All other names are promised. Their signatures must name nothing that may change: no internal package, and no name
// that is not promised. With -v, the test prints how many names each package promises.
func TestGoDocShowsWhatIsPromised(t *testing.T) {
	public := patterns{"./dpr/...", "./lb/...", "./loadinfo/..."}
	byPackage := make(map[string][]publicName)
	isExperimental := make(map[string]bool) // by package
	eachNamedFile(t, parser.ParseComments, func(pkg, name string, f *ast.File) {
		if public.match(pkg) && !slices.Contains(strings.Split(pkg, "/"), "internal") {
			byPackage[pkg] = append(byPackage[pkg], publicNames(name, f)...)
			isExperimental[pkg] = isExperimental[pkg] || saysExperimental(f.Doc)
		}
	})
	report(t, checkPromises(slices.Concat(slices.Collect(maps.Values(byPackage))...)))

	for _, pkg := range slices.Sorted(maps.Keys(byPackage)) {
		promised, all := countPromised(byPackage[pkg])
		if isExperimental[pkg] {
			promised = 0
		}
		t.Logf("%s promises %d of %d names", pkg, promised, all)
	}
}

// saysExperimental reports whether a comment calls its subject experimental, and not only a part of its behaviour.
func saysExperimental(comment *ast.CommentGroup) bool {
	text := strings.Join(strings.Fields(comment.Text()), " ")
	subject, _, _ := strings.Cut(text, " ")
	return strings.Contains(text, "It "+experimental) || strings.Contains(text, subject+" "+experimental)
}

// countPromised counts the names of one package. Some are in the list once for each platform.
func countPromised(names []publicName) (promised, all int) {
	mayChange := make(map[string]bool)
	for _, n := range names {
		mayChange[n.id] = mayChange[n.id] || n.isMarked || n.isExperimental
	}
	isPromised := make(map[string]bool)
	for _, n := range names {
		if !mayChange[n.id] && !mayChange[n.owner] {
			isPromised[n.id] = true
		}
	}
	return len(isPromised), len(mayChange)
}

// A publicName is a type, function, method, field, constant or variable that go doc shows.
type publicName struct {
	id              string // such as "dpr.Engine.Flows"
	owner           string // the id of the type of a method or field
	isInControlFile bool
	isMarked        bool // its comment says that it is not promised
	isExperimental  bool
	mentions        []string // the ids that its signature names
	internal        []string // those of them that are in internal packages
}

const mustHide = " must be hidden: declare it on an unexported type, of which the exported one is an alias"

// checkPromises returns a line for each name that breaks the rules of TestGoDocShowsWhatIsPromised.
func checkPromises(names []publicName) (lines []string) {
	isMarked := make(map[string]bool)
	for _, n := range names {
		isMarked[n.id] = isMarked[n.id] || n.isMarked
	}
	for _, n := range names {
		switch {
		case isMarked[n.owner]:
			lines = append(lines, n.id+mustHide)
		case n.isMarked:
		case n.isInControlFile:
			lines = append(lines, n.id+" must say "+notPromised+" in the first sentence of its comment")
		default:
			for _, id := range n.mentions {
				if isMarked[id] || slices.Contains(n.internal, id) {
					lines = append(lines, n.id+" is promised, but names "+id)
				}
			}
		}
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}

// A nameCollector collects the public names of one file.
type nameCollector struct {
	pkg           string
	isControlFile bool
	internal      map[string]bool // the names by which the file knows internal packages
	names         []publicName
}

// publicNames returns the public names that a file declares.
func publicNames(fileName string, f *ast.File) []publicName {
	c := nameCollector{pkg: f.Name.Name, isControlFile: fileName == "control.go", internal: internalImports(f)}
	for _, decl := range f.Decls {
		switch d := decl.(type) {
		case *ast.FuncDecl:
			if of, isPublic := receiver(d); isPublic {
				c.add(strings.TrimSuffix(of, "."), d.Name, d.Doc, d.Type)
			}
		case *ast.GenDecl:
			c.addSpecs(d)
		}
	}
	return c.names
}

func (c *nameCollector) addSpecs(d *ast.GenDecl) {
	commentOf := func(own *ast.CommentGroup) *ast.CommentGroup {
		if d.Lparen.IsValid() {
			return own
		}
		return d.Doc
	}
	var explicit *ast.ValueSpec // a constant without a value repeats the last one that has one
	for _, spec := range d.Specs {
		switch s := spec.(type) {
		case *ast.TypeSpec:
			c.addType(s, commentOf(s.Doc))
		case *ast.ValueSpec:
			if d.Tok == token.VAR || len(s.Values) > 0 {
				explicit = s
			}
			for _, name := range s.Names {
				c.add("", name, commentOf(s.Doc), &ast.CompositeLit{Type: explicit.Type, Elts: explicit.Values})
			}
		}
	}
}

// addType adds a type. Its fields and methods are names of their own, each with its own signature.
func (c *nameCollector) addType(s *ast.TypeSpec, comment *ast.CommentGroup) {
	if !s.Name.IsExported() {
		return
	}
	var members *ast.FieldList
	switch t := s.Type.(type) {
	case *ast.StructType:
		members = t.Fields
	case *ast.InterfaceType:
		members = t.Methods
	default:
		c.add("", s.Name, comment, s)
		return
	}
	c.add("", s.Name, comment, &ast.TypeSpec{Name: s.Name, TypeParams: s.TypeParams, Type: s.Name})
	for _, member := range members.List {
		for _, name := range member.Names {
			c.add(s.Name.Name, name, member.Doc, member.Type)
		}
		if len(member.Names) == 0 {
			c.add(s.Name.Name, embeddedName(member.Type), member.Doc, member.Type)
		}
	}
}

// embeddedName returns the name that an embedded type has as a field.
func embeddedName(t ast.Expr) *ast.Ident {
	switch t := t.(type) {
	case *ast.StarExpr:
		return embeddedName(t.X)
	case *ast.IndexExpr:
		return embeddedName(t.X)
	case *ast.SelectorExpr:
		return t.Sel
	}
	return t.(*ast.Ident)
}

// add adds a name if it is exported. owner is empty, or the type whose member it is.
func (c *nameCollector) add(owner string, name *ast.Ident, comment *ast.CommentGroup, signature ast.Node) {
	if !name.IsExported() {
		return
	}
	firstSentence := new(doc.Package).Synopsis(comment.Text())
	n := publicName{id: c.pkg + "." + name.Name, isInControlFile: c.isControlFile, isMarked: strings.Contains(firstSentence, notPromised)}
	n.isExperimental = saysExperimental(comment)
	if owner != "" {
		n.owner = c.pkg + "." + owner
		n.id = n.owner + "." + name.Name
	}
	var visit func(ast.Node) bool
	visit = func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.BlockStmt: // the body of a function literal
			return false
		case *ast.Field: // only its type, since its name may be that of a type
			ast.Inspect(node.Type, visit)
			return false
		case *ast.Ident:
			n.mentions = append(n.mentions, c.pkg+"."+node.Name)
		case *ast.SelectorExpr:
			pkg, isQualified := node.X.(*ast.Ident)
			if !isQualified {
				return true
			}
			id := pkg.Name + "." + node.Sel.Name
			n.mentions = append(n.mentions, id)
			if c.internal[pkg.Name] {
				n.internal = append(n.internal, id)
			}
			return false
		}
		return true
	}
	ast.Inspect(signature, visit)
	c.names = append(c.names, n)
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

// The check finds each kind of broken rule, and none in what is private or says that it is not promised.
func TestBrokenPromisesAreFound(t *testing.T) {
	var names []publicName
	for name, source := range map[string]string{
		"f.go": `package p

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
	// Marked (not promised) may name anything.
	Marked x.T
}

type Interface interface{ M(x.Param) }

type Generic[T x.Constraint] struct{}

type List[T x.Constraint] []T

type hidden struct{ F x.T }

func Func() x.Result            { return x.Body() }
func (Struct) Method(x.Param)   {}
func (hidden) Method(x.Param)   {}
func private(x.Param)           {}
func Leak() *Control               { return nil }
func (Control) Elsewhere()         {}

const (
	first = x.Base + iota
	Second
)

var Var = x.Value
`,
		"control.go": `package p

// A Control (not promised) is for this module.
type Control struct {
	// Marked (not promised) says so.
	Marked int
	// Silent relies on its type.
	Silent int
}

// Late is for this module. It says too late that it is (not promised).
func Late() {}
`,
		"q.go": `package q

import "example.com/m/p"

func Leak(p.Control, p.Struct) {}
`,
	} {
		f, err := parser.ParseFile(token.NewFileSet(), name, source, parser.ParseComments)
		require.NoError(t, err)
		names = append(names, publicNames(name, f)...)
	}
	const mustSay = " must say (not promised) in the first sentence of its comment"
	require.Equal(t, []string{
		"p.Alias is promised, but names x.T",
		"p.Control.Elsewhere" + mustHide,
		"p.Control.Marked" + mustHide,
		"p.Control.Silent" + mustHide,
		"p.Func is promised, but names x.Result",
		"p.Generic is promised, but names x.Constraint",
		"p.Interface.M is promised, but names x.Param",
		"p.Late" + mustSay,
		"p.Leak is promised, but names p.Control",
		"p.List is promised, but names x.Constraint",
		"p.Second is promised, but names x.Base",
		"p.Struct.Embedded is promised, but names x.Embedded",
		"p.Struct.Method is promised, but names x.Param",
		"p.Struct.Public is promised, but names y.Field",
		"p.Var is promised, but names x.Value",
		"q.Leak is promised, but names p.Control",
	}, checkPromises(names))
}
