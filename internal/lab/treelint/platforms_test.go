package treelint

import (
	"bytes"
	"encoding/json"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// What docs/EMBEDDING.md says about other platforms holds. What needs Linux says so by a build constraint.
// The type checker finds that out in seconds, where the compiler would spend minutes on the dependencies.
func TestOtherPlatforms(t *testing.T) {
	skip.Long(t, "it reads all dependencies")
	library := []string{"./dpr/...", "./dpr/node/nodetest", "./lb/...", "./loadinfo/..."}
	checkTypes(t, "linux/386", "work")
	checkTypes(t, "darwin/arm64", "work")
	checkTypes(t, "darwin/arm64", append([]string{"-test"}, library...)...)
	checkTypes(t, "windows/amd64", append(library, "./examples/cluster", "./examples/router", "./examples/webserver")...)
}

// A listing is what "go list" says about a package.
type listing struct {
	ImportPath, Dir string
	GoFiles         []string
	ImportMap       map[string]string
	Module          struct{ Main bool }

	checked map[string]*types.Package // all that it may import
}

func (l *listing) Import(path string) (*types.Package, error) {
	if actual, ok := l.ImportMap[path]; ok {
		path = actual
	}
	return l.checked[path], nil
}

// checkTypes checks the packages that the arguments of "go list" name, but only the declarations of other modules.
func checkTypes(t *testing.T, platform string, arguments ...string) {
	system, architecture, _ := strings.Cut(platform, "/")
	list := exec.Command("go", append([]string{"list", "-deps", "-json=ImportPath,Dir,GoFiles,ImportMap,Module"}, arguments...)...)
	list.Dir, list.Stderr = root, t.Output()
	list.Env = append(os.Environ(), "GOOS="+system, "GOARCH="+architecture, "CGO_ENABLED=0", "GOWORK=")
	out, err := list.Output()
	require.NoError(t, err)
	positions, checked := token.NewFileSet(), map[string]*types.Package{"unsafe": types.Unsafe}
	for in := json.NewDecoder(bytes.NewReader(out)); in.More(); { // each package comes after its imports
		l := listing{checked: checked}
		require.NoError(t, in.Decode(&l))
		if l.ImportPath == "unsafe" || strings.HasSuffix(l.ImportPath, ".test") { // a test's main function is generated
			continue
		}
		var files []*ast.File
		for _, name := range l.GoFiles {
			file, err := parser.ParseFile(positions, filepath.Join(l.Dir, name), nil, parser.SkipObjectResolution)
			require.NoError(t, err)
			files = append(files, file)
		}
		config := types.Config{
			Importer: &l, Sizes: types.SizesFor("gc", architecture), IgnoreFuncBodies: !l.Module.Main,
			Error: func(err error) { t.Errorf("%s: %v", platform, err) },
		}
		path, _, _ := strings.Cut(l.ImportPath, " ") // without the test that it is built for
		checked[l.ImportPath], _ = config.Check(path, positions, files, nil)
	}
}
