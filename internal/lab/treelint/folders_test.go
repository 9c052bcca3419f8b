package treelint

import (
	"fmt"
	"go/ast"
	"go/parser"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// A diagram has the folders of each of its lines, from the top down. They are written as "./lb".
type diagram [][]string

// readDiagram returns the diagram of the packages in docs/DESIGN.md. The order of the folders is written nowhere else,
// so the design cannot say something that the code does not do.
func readDiagram(t *testing.T) (d diagram) {
	t.Helper()
	_, section, found := strings.Cut(read(t, "docs/DESIGN.md"), "\n## The packages\n")
	require.True(t, found)
	section, _, _ = strings.Cut(section, "\n## ")
	// A line has a piece of the arrow, folders with one space between them, and their job after several spaces.
	for _, line := range regexp.MustCompile(`(?m)^ [│▼] +(\S.*?)  `).FindAllStringSubmatch(section, -1) {
		var folders []string
		for folder := range strings.FieldsSeq(line[1]) {
			folders = append(folders, "./"+folder)
		}
		d = append(d, folders)
	}
	return d
}

// lineOf returns the line of the closest folder that contains a package, or -1.
func (d diagram) lineOf(pkg string) int {
	for folder := pkg; folder != "."; folder = folder[:strings.LastIndex(folder, "/")] {
		if line := slices.IndexFunc(d, func(folders []string) bool { return slices.Contains(folders, folder) }); line >= 0 {
			return line
		}
	}
	return -1
}

// check returns a complaint for each package that has no line, and for each import from a higher line. The examples
// stand above the diagram.
func (d diagram) check(g graph) (complaints []string) {
	for _, pkg := range g.packages() {
		if matches("./examples/...", pkg) {
			continue
		}
		line := d.lineOf(pkg)
		if line < 0 {
			complaints = append(complaints, pkg+" has no line in the diagram")
			continue
		}
		for _, imported := range g[pkg] {
			if strings.HasPrefix(imported, "./") && d.lineOf(imported) < line {
				complaints = append(complaints, fmt.Sprintf("%s must not import %s, which is above it in the diagram", pkg, imported))
			}
		}
	}
	return slices.Compact(complaints)
}

func TestImportsRunDownwards(t *testing.T) {
	report(t, readDiagram(t).check(readTree(t)))
}

func TestUpwardImportsAreFound(t *testing.T) {
	d := diagram{{"./a/top"}, {"./b", "./c"}, {"./a"}}
	require.Equal(t, []string{
		"./a/low must not import ./b/x, which is above it in the diagram",
		"./b must not import ./a/top/x, which is above it in the diagram",
		"./d has no line in the diagram",
	}, d.check(graph{
		"./examples/x": {"./a/top"},
		"./a/top":      {"./b", "./a", "fmt"},
		"./a/low":      {"./a", "./b/x"},
		"./b":          {"./c", "./a/low", "./a/top/x"},
		"./d":          {"./a"},
	}))
}

// The listing of internal and the diagram name the same folders.
func TestFoldersHaveOneName(t *testing.T) {
	var drawn []string
	for _, folder := range slices.Concat(readDiagram(t)...) {
		path, isInternal := strings.CutPrefix(folder, "./internal/")
		name, _, _ := strings.Cut(path, "/")
		if isInternal && !slices.Contains(drawn, name) {
			drawn = append(drawn, name)
		}
	}
	require.ElementsMatch(t, listFolders(t, "internal"), drawn, "the listing of internal, and the diagram")
}

// Each package says what its job is, since no document lists the internal ones. So does each folder of internal, even if
// all of its code is in the packages below it.
func TestPackagesAreCommented(t *testing.T) {
	isCommented := make(map[string]bool)
	for _, name := range listFolders(t, "internal") {
		isCommented["./internal/"+name] = false
	}
	eachFile(t, parser.PackageClauseOnly|parser.ParseComments, func(pkg string, f *ast.File) {
		isProgram := f.Name.Name == "main" && f.Doc != nil
		isCommented[pkg] = isCommented[pkg] || isProgram || strings.HasPrefix(f.Doc.Text(), "Package "+f.Name.Name+" ")
	})
	for pkg, ok := range isCommented {
		if !ok {
			t.Errorf("%s has no package comment: add a doc.go", pkg)
		}
	}
}

// listFolders returns the names of the folders in a folder of the tree, without those that the go command ignores.
func listFolders(t *testing.T, folder string) (names []string) {
	t.Helper()
	entries, err := os.ReadDir(filepath.Join(root, folder))
	require.NoError(t, err)
	for _, entry := range entries {
		if entry.IsDir() && !isIgnoredFolder(entry.Name()) {
			names = append(names, entry.Name())
		}
	}
	return names
}
