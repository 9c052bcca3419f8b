//go:build linux

package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// switchFile is the name of the file that is added to each package.
const switchFile = "mutant_switches.go"

// A pkg is a package as go list describes it, with its mutants.
type pkg struct {
	ImportPath, Name, Dir, Export string
	GoFiles                       []string
	DepOnly                       bool

	sources map[string]string // by path
	mutants []*mutant         // the index is a mutant's ID
	program string            // the path of a BPF program, if the mutants are in it
}

func command(name string, args ...string) *exec.Cmd {
	cmd := exec.Command(name, args...)
	cmd.Stderr = os.Stderr
	return cmd
}

// load returns the packages that match the patterns, with all their mutants.
func load(patterns []string) (pkgs []*pkg, err error) {
	out, err := command("go", append([]string{"list", "-json", "-deps", "-export"}, patterns...)...).Output()
	if err != nil {
		return nil, err
	}
	fset, exports := token.NewFileSet(), map[string]string{}
	imports := importer.ForCompiler(fset, "gc", func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) })
	for dec := json.NewDecoder(bytes.NewReader(out)); dec.More(); {
		p := &pkg{sources: map[string]string{}}
		if err := dec.Decode(p); err != nil {
			return nil, err
		}
		exports[p.ImportPath] = p.Export
		if p.DepOnly {
			continue
		}
		if err := p.parse(fset, imports); err != nil {
			return nil, err
		}
		pkgs = append(pkgs, p)
	}
	return pkgs, nil
}

func (p *pkg) parse(fset *token.FileSet, imports types.Importer) error {
	var files []*ast.File
	for _, name := range p.GoFiles {
		path := filepath.Join(p.Dir, name)
		src, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		file, err := parser.ParseFile(fset, path, src, parser.ParseComments)
		if err != nil {
			return err
		}
		p.sources[path], files = string(src), append(files, file)
	}
	f := finder{pkg: p, fset: fset, unused: map[ast.Expr]bool{}, info: types.Info{Types: map[ast.Expr]types.TypeAndValue{}}}
	if _, err := (&types.Config{Importer: imports}).Check(p.ImportPath, fset, files, &f.info); err != nil {
		return err
	}
	for _, file := range slices.DeleteFunc(files, ast.IsGenerated) {
		ast.Inspect(file, f.visit)
	}
	return nil
}

// build compiles the tests of p, with all its mutants, into the folder tmp.
func (p *pkg) build(tmp string, race bool) (binary string, err error) {
	files := map[string]string{filepath.Join(p.Dir, switchFile): fmt.Sprintf(switches, p.Name, len(p.mutants))}
	for path := range p.sources {
		files[path] = p.rewrite(path)
	}
	if p.program != "" {
		p.overlayBPF(files, tmp)
	}
	replace := map[string]string{}
	for path, text := range files {
		replace[path] = filepath.Join(tmp, filepath.Base(path))
		if err := os.WriteFile(replace[path], []byte(text), 0o644); err != nil {
			return "", err
		}
	}
	binary, overlay := filepath.Join(tmp, "test"), filepath.Join(tmp, "overlay.json")
	text, _ := json.Marshal(map[string]any{"Replace": replace}) // strings cannot fail
	if err := os.WriteFile(overlay, text, 0o644); err != nil {
		return "", err
	}
	return binary, command("go", "test", "-c", "-vet=off", fmt.Sprint("-race=", race), "-ldflags=-w", "-overlay", overlay, "-o", binary, p.ImportPath).Run()
}

// rewrite returns a file with the edits of all its mutants.
func (p *pkg) rewrite(path string) string {
	var edits []edit
	for id, m := range p.mutants {
		if m.place.Filename != path {
			continue
		}
		for _, e := range m.edits {
			e.text = strings.ReplaceAll(e.text, "ID", strconv.Itoa(id))
			edits = append(edits, e)
		}
	}
	slices.SortStableFunc(edits, func(a, b edit) int { return cmp.Or(a.at-b.at, a.order-b.order) })
	var b strings.Builder
	src, done := p.sources[path], 0
	for _, e := range edits {
		b.WriteString(src[done:e.at] + e.text)
		done = e.at + e.cut
	}
	return b.String() + src[done:]
}
