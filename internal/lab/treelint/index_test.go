package treelint

import (
	"bytes"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// An index has what exists in a tree, and the texts that may mention it. It is made from the syntax alone, so that it
// covers all platforms, the tests and the module of examples/kubernetes at once, and takes no compiler's time.
type index struct {
	paths       map[string]bool          // of files and folders: each whole path, and each of its tails
	packages    map[string]*declarations // by folder
	foreign     map[string]bool          // the names under which packages of other modules are imported
	identifiers map[string]bool          // of all Go code
	words       map[string]bool          // in Go's strings, and in all files but Go and Markdown
	rows        map[string]bool          // the strings in package endtoend that may name a row or another subtest
	texts       []text
}

// declarations are those of one package, with its tests.
type declarations struct {
	name        string
	identifiers map[string]bool // all that occur in its code
	topLevel    map[string]bool
	members     map[string]map[string]bool // the fields and methods of each type
	embedded    map[string][]string        // the types whose members each type has too, as the source writes them
	foreign     map[string]bool            // like index.foreign, for this package alone
}

// A text is a document, a comment in Go, or a whole file of another kind.
type text struct {
	file string
	line int // where it begins
	body string
}

// self is the folder of these tests. Their strings name things that do not exist, on purpose.
const self = "internal/lab/treelint"

var (
	word         = regexp.MustCompile(`\w+`)
	rowName      = regexp.MustCompile(`"([\w-]+)"`)
	majorVersion = regexp.MustCompile(`/v\d+$`)
	// notProse matches the text files that hold data, or the code of others.
	notProse = regexp.MustCompile(`\.(svg|csv|sum)$|/uplot/|/testdata/`)
)

// readIndex reads a tree. module is the path of its Go module, and topLevel has the names at its top that belong to it.
func readIndex(t *testing.T, tree fs.FS, module string, topLevel []string) *index {
	t.Helper()
	x := &index{
		paths:       make(map[string]bool),
		packages:    make(map[string]*declarations),
		foreign:     make(map[string]bool),
		identifiers: make(map[string]bool),
		words:       make(map[string]bool),
		rows:        make(map[string]bool),
	}
	for _, file := range listFiles(t, tree, topLevel) {
		x.addPath(file)
		if notProse.MatchString(file) {
			continue
		}
		content, err := fs.ReadFile(tree, file)
		require.NoError(t, err)
		if isBinary := bytes.IndexByte(content, 0) >= 0; isBinary { // such as a program that go build has left
			continue
		}
		switch path.Ext(file) {
		case ".go":
			x.addGo(t, file, string(content), module)
		case ".md":
			x.texts = append(x.texts, text{file, 1, string(content)})
		default:
			x.texts = append(x.texts, text{file, 1, string(content)})
			x.addWords(string(content))
		}
	}
	return x
}

// listFiles returns the files of a tree, without those that somebody has left at its top level.
func listFiles(t *testing.T, tree fs.FS, topLevel []string) (files []string) {
	t.Helper()
	require.NoError(t, fs.WalkDir(tree, ".", func(name string, d fs.DirEntry, err error) error {
		top, _, _ := strings.Cut(name, "/")
		belongs := name == "." || slices.Contains(topLevel, top)
		switch {
		case err != nil:
			return err
		case d.IsDir() && !belongs:
			return fs.SkipDir
		case d.Type().IsRegular() && belongs:
			files = append(files, name)
		}
		return nil
	}))
	return files
}

// addPath adds a file and the folders above it. Texts leave out as much of a path's beginning as their readers know.
func (x *index) addPath(file string) {
	parts := strings.Split(file, "/")
	for first := range parts {
		for last := first; last < len(parts); last++ {
			x.paths[strings.Join(parts[first:last+1], "/")] = true
		}
	}
}

func (x *index) addWords(s string) {
	for _, w := range word.FindAllString(s, -1) {
		x.words[w] = true
	}
}

func (x *index) addGo(t *testing.T, file, source, module string) {
	t.Helper()
	positions := token.NewFileSet()
	f, err := parser.ParseFile(positions, file, source, parser.ParseComments|parser.SkipObjectResolution)
	require.NoError(t, err)

	folder := path.Dir(file)
	if x.packages[folder] == nil {
		x.packages[folder] = &declarations{
			name:        strings.TrimSuffix(f.Name.Name, "_test"),
			identifiers: make(map[string]bool),
			topLevel:    make(map[string]bool),
			members:     make(map[string]map[string]bool),
			embedded:    make(map[string][]string),
			foreign:     make(map[string]bool),
		}
	}
	pkg := x.packages[folder]
	for _, decl := range f.Decls {
		pkg.add(decl)
	}
	for _, spec := range f.Imports {
		imported := strings.Trim(spec.Path.Value, `"`)
		if !strings.HasPrefix(imported, module+"/") {
			name := path.Base(majorVersion.ReplaceAllString(imported, ""))
			pkg.foreign[name] = true
			x.foreign[name] = true
		}
	}
	ast.Inspect(f, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.Ident:
			x.identifiers[n.Name] = true
			pkg.identifiers[n.Name] = true
		case *ast.BasicLit:
			if folder != self {
				x.addWords(n.Value)
			}
		}
		return true
	})
	if folder == "internal/lab/endtoend" {
		for _, match := range rowName.FindAllStringSubmatch(source, -1) {
			x.rows[match[1]] = true
		}
	}
	if !ast.IsGenerated(f) {
		for _, comment := range f.Comments {
			x.texts = append(x.texts, text{file, positions.Position(comment.Pos()).Line, comment.Text()})
		}
	}
}

func (d *declarations) add(decl ast.Decl) {
	switch decl := decl.(type) {
	case *ast.FuncDecl:
		if of, _ := receiver(decl); of != "" {
			d.membersOf(strings.TrimSuffix(of, "."))[decl.Name.Name] = true
		} else {
			d.topLevel[decl.Name.Name] = true
		}
	case *ast.GenDecl:
		for _, spec := range decl.Specs {
			switch spec := spec.(type) {
			case *ast.ValueSpec:
				for _, name := range spec.Names {
					d.topLevel[name.Name] = true
				}
			case *ast.TypeSpec:
				d.addType(spec)
			}
		}
	}
}

func (d *declarations) addType(spec *ast.TypeSpec) {
	name := spec.Name.Name
	d.topLevel[name] = true
	members := d.membersOf(name)
	var fields []*ast.Field
	switch definition := spec.Type.(type) {
	case *ast.StructType:
		fields = definition.Fields.List
	case *ast.InterfaceType:
		fields = definition.Methods.List
	case *ast.Ident, *ast.SelectorExpr:
		d.embedded[name] = append(d.embedded[name], typeName(definition))
	}
	for _, field := range fields {
		for _, member := range field.Names {
			members[member.Name] = true
		}
		if len(field.Names) == 0 {
			embedded := typeName(field.Type)
			d.embedded[name] = append(d.embedded[name], embedded)
			members[embedded[strings.LastIndex(embedded, ".")+1:]] = true
		}
	}
}

func (d *declarations) membersOf(typ string) map[string]bool {
	if d.members[typ] == nil {
		d.members[typ] = make(map[string]bool)
	}
	return d.members[typ]
}

// typeName returns the name in a type such as *pkg.List[int], with its package.
func typeName(typ ast.Expr) string {
	name, _, _ := strings.Cut(strings.TrimPrefix(types.ExprString(typ), "*"), "[")
	return name
}

func (x *index) allPackages() []*declarations { return slices.Collect(maps.Values(x.packages)) }

func (x *index) packagesNamed(name string) []*declarations {
	return slices.DeleteFunc(x.allPackages(), func(pkg *declarations) bool { return pkg.name != name })
}

func (x *index) packagesWithType(name string) []*declarations {
	return slices.DeleteFunc(x.allPackages(), func(pkg *declarations) bool { return pkg.members[name] == nil })
}

// declares reports whether a package declares a name, such as Engine or Engine.Tick. Any member of what is no type
// passes, since the syntax does not tell a variable's type. So does whatever follows the member.
func (x *index) declares(pkg *declarations, name string) bool {
	parts := strings.Split(name, ".")
	members, isType := pkg.members[parts[0]]
	if len(parts) == 1 || !isType {
		return pkg.topLevel[parts[0]]
	}
	if members[parts[1]] {
		return true
	}
	for _, embedded := range pkg.embedded[parts[0]] {
		qualifier, typ, isImported := strings.Cut(embedded, ".")
		switch {
		case !isImported && x.declares(pkg, embedded+"."+parts[1]):
			return true
		case isImported && pkg.foreign[qualifier]:
			return true // its members are not known
		case isImported && x.anyDeclares(x.packagesNamed(qualifier), typ+"."+parts[1]):
			return true
		}
	}
	return false
}

func (x *index) anyDeclares(packages []*declarations, name string) bool {
	return slices.ContainsFunc(packages, func(pkg *declarations) bool { return x.declares(pkg, name) })
}
