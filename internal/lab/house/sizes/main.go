// Command sizes prints, for each package of a commit, its lines of code, its lines of tests and its exported names.
//
//	go run ./internal/lab/house/sizes [commit]
//
// Lines are those of Go and C, with comments, and without generated files. Exported names include the fields and
// methods of exported types; a name that is declared for several platforms counts once.
package main

import (
	"archive/tar"
	"bytes"
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io"
	"log"
	"maps"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
)

type size struct {
	code, tests int
	exported    map[string]bool
}

func main() {
	log.SetFlags(0)
	flag.Parse()
	commit := "HEAD"
	if flag.NArg() > 0 {
		commit = flag.Arg(0)
	}
	git := exec.Command("git", "archive", commit, "--", "*.go", "*.c", "*.h")
	git.Stderr = os.Stderr
	archive, err := git.Output()
	if err != nil {
		log.Fatalf("cannot read commit %s: %v", commit, err)
	}
	sizes, err := measureArchive(tar.NewReader(bytes.NewReader(archive)))
	if err != nil {
		log.Fatal(err)
	}
	const row = "%-36v %7v %7v %9v\n"
	fmt.Printf(row, "package", "code", "tests", "exported")
	var code, tests, exported int
	for _, folder := range slices.Sorted(maps.Keys(sizes)) {
		s := sizes[folder]
		fmt.Printf(row, folder, s.code, s.tests, len(s.exported))
		code, tests, exported = code+s.code, tests+s.tests, exported+len(s.exported)
	}
	fmt.Printf(row, "all", code, tests, exported)
}

// measureArchive returns the sizes by folder.
func measureArchive(archive *tar.Reader) (map[string]*size, error) {
	sizes := map[string]*size{}
	for {
		entry, err := archive.Next()
		if err == io.EOF {
			return sizes, nil
		}
		if err != nil {
			return nil, err
		}
		if entry.Typeflag != tar.TypeReg {
			continue
		}
		source, err := io.ReadAll(archive)
		if err != nil {
			return nil, err
		}
		folder := path.Dir(entry.Name)
		if sizes[folder] == nil {
			sizes[folder] = &size{exported: map[string]bool{}}
		}
		if err := sizes[folder].addFile(entry.Name, source); err != nil {
			return nil, err
		}
	}
}

func (s *size) addFile(name string, source []byte) error {
	lines := bytes.Count(source, []byte("\n"))
	switch {
	case strings.HasSuffix(name, "_test.go"):
		s.tests += lines
		return nil
	case !strings.HasSuffix(name, ".go"):
		s.code += lines
		return nil
	}
	file, err := parser.ParseFile(token.NewFileSet(), name, source, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil || ast.IsGenerated(file) {
		return err
	}
	s.code += lines
	for _, decl := range file.Decls {
		s.addExported(decl, "")
	}
	return nil
}

// addExported records the exported names that a declaration has. Its owner is the type that it is a part of, if any.
func (s *size) addExported(decl ast.Node, owner string) {
	add := func(owner string, names ...*ast.Ident) {
		for _, name := range names {
			if name.IsExported() && (owner == "" || ast.IsExported(owner)) {
				s.exported[owner+"."+name.Name] = true
			}
		}
	}
	ast.Inspect(decl, func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.FuncDecl:
			add(receiverType(node), node.Name)
		case *ast.TypeSpec:
			add("", node.Name)
			s.addExported(node.Type, node.Name.Name)
		case *ast.ValueSpec:
			add("", node.Names...)
		case *ast.Field:
			add(owner, node.Names...)
		default:
			return true
		}
		return false
	})
}

// receiverType returns the name of a method's type, or nothing for a function.
func receiverType(f *ast.FuncDecl) string {
	if f.Recv != nil {
		for node := range ast.Preorder(f.Recv.List[0].Type) {
			if name, ok := node.(*ast.Ident); ok {
				return name.Name
			}
		}
	}
	return ""
}
