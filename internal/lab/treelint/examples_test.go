package treelint

import (
	"bytes"
	"fmt"
	"go/doc"
	"go/format"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// notRunnable lists the packages that can do nothing without privileges, so that go test cannot run their examples.
var notRunnable = []string{"dpr/capture", "dpr/raw", "dpr/tun"}

// publicExamples returns the examples of each public package, by folder.
func publicExamples(t *testing.T, positions *token.FileSet) map[string][]*doc.Example {
	byFolder := make(map[string][]*doc.Example)
	for _, dir := range tracked(t) {
		if strings.HasPrefix(dir, "examples/") || isInternal(dir) {
			continue
		}
		names, err := filepath.Glob(filepath.Join(root, dir, "*_test.go"))
		require.NoError(t, err)
		var examples []*doc.Example
		for _, name := range names {
			f, err := parser.ParseFile(positions, name, nil, parser.ParseComments)
			require.NoError(t, err)
			examples = append(examples, doc.Examples(f)...)
		}
		byFolder[dir] = examples
	}
	return byFolder
}

// copyable lists the programs in examples whose main.go docs/EMBEDDING.md offers for copying.
var copyable = []string{"policy", "resources", "router", "webserver"}

// Each Example function, as the program that the documentation shows, compiles in another module. So does the main.go
// of each copyable program, without the other files of its folder.
func TestExamplesCanBeCopied(t *testing.T) {
	skip.Long(t, "it runs the compiler")
	module := t.TempDir()
	write := func(name string, content []byte) {
		name = filepath.Join(module, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(name), 0o700))
		require.NoError(t, os.WriteFile(name, content, 0o600))
	}
	tree, err := filepath.Abs(root)
	require.NoError(t, err)
	workspace := readModFile(t, "go.work")
	write("go.mod", fmt.Appendf(nil, "module example.org/copies\ngo %s\n", workspace.Go))
	work := fmt.Appendf(nil, "go %s\nuse .\n", workspace.Go)
	for _, use := range workspace.Use {
		work = fmt.Appendf(work, "use %q\n", filepath.Join(tree, use.DiskPath))
	}
	write("go.work", work)

	positions := token.NewFileSet()
	for dir, examples := range publicExamples(t, positions) {
		for _, e := range examples {
			if e.Play == nil {
				t.Errorf("%s: Example%s needs a name from another file", dir, e.Name)
				continue
			}
			e.Play.Name.Name = "example" // so that nothing is linked
			var source bytes.Buffer
			require.NoError(t, format.Node(&source, positions, e.Play))
			write(filepath.Join(dir, "Example"+e.Name, "main.go"), source.Bytes())
		}
	}
	for _, name := range copyable {
		write(filepath.Join(name, "main.go"), []byte(read(t, "examples/"+name+"/main.go")))
	}
	build := exec.Command("go", "build", "-mod=readonly", "./...")
	build.Dir = module
	build.Env = append(build.Environ(), "GOWORK="+filepath.Join(module, "go.work"))
	out, err := build.CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// A reader who looks for code to copy learns from a program's first comment that it would not build elsewhere.
func TestOtherExamplesSayThatTheyAreDemonstrations(t *testing.T) {
	programs, err := filepath.Glob(filepath.Join(root, "examples/*/main.go"))
	require.NoError(t, err)
	require.NotEmpty(t, programs)
	for _, path := range programs {
		f, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.PackageClauseOnly|parser.ParseComments)
		require.NoError(t, err)
		isCopyable := slices.Contains(copyable, filepath.Base(filepath.Dir(path)))
		require.Equal(t, !isCopyable, strings.Contains(f.Doc.Text(), "a demonstration of package"), path)
	}
}

// onlyValues are the packages that have only the arguments and results of the engine. The examples of package dpr show
// them.
var onlyValues = []string{"dpr/control", "dpr/flowstate"}

// Each public package shows how it is used, in an example whose output go test checks.
func TestPublicPackagesHaveExamples(t *testing.T) {
	for dir, examples := range publicExamples(t, token.NewFileSet()) {
		runs := slices.ContainsFunc(examples, func(e *doc.Example) bool { return e.Output != "" })
		switch {
		case slices.Contains(onlyValues, dir):
		case len(examples) == 0:
			t.Error(dir + " has no Example function")
		case !runs && !slices.Contains(notRunnable, dir):
			t.Error(dir + " has no Example function with an Output comment")
		}
	}
}
