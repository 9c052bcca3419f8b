package treelint

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// Each licence is recognized by a phrase: the first of these that a text contains. If one
// licence is another one plus a clause, it comes first.
var licences = [][2]string{
	{"Mozilla Public License, version 2.0", "MPL-2.0"},
	{"Mozilla Public License Version 2.0", "MPL-2.0"},
	{"SIL OPEN FONT LICENSE", "OFL-1.1"},
	{"FreeType License", "FTL"},
	{"Creative Commons Attribution 4.0", "CC-BY-4.0"},
	{"CC0 1.0 Universal", "CC0-1.0"},
	{"Apache License", "Apache-2.0"},
	{"Permission is hereby granted, free of charge", "MIT"},
	{"Permission to use, copy, modify, and/or distribute", "ISC"},
	{"Neither the name", "BSD-3-Clause"},
	{"names of its contributors may", "BSD-3-Clause"},
	{"Redistributions in binary form", "BSD-2-Clause"},
}

// NOTICE names the licence of each module that a binary of this tree contains.
func TestNotice(t *testing.T) {
	t.Run("examples", func(t *testing.T) {
		for _, folder := range []string{"examples", "examples/cluster", "examples/video"} {
			checkNotice(t, folder)
		}
	})
	t.Run("kubernetes", func(t *testing.T) {
		skip.Long(t, "it downloads client-go")
		checkNotice(t, "examples/kubernetes")
	})
}

// checkNotice does so for the programs of one module in and below a folder.
func checkNotice(t *testing.T, folder string) {
	out := goList(t, folder, "-deps", "-f", "{{with .Module}}{{if not (or .Main .Replace)}}{{.Path}} {{.Dir}}{{end}}{{end}}", "./...")
	notice, seen := read(t, "NOTICE"), make(map[string]bool)
	for line := range strings.Lines(out) {
		path, dir, ok := strings.Cut(strings.TrimSpace(line), " ")
		if !ok || seen[path] {
			continue
		}
		seen[path] = true
		want := fmt.Sprintf("    %s: %s\n", path, licencesOf(t, dir))
		if !strings.Contains(notice, want) {
			t.Errorf("NOTICE lacks the line\n%s", want)
		}
	}
	require.NotEmpty(t, seen)
}

// licencesOf returns a module's licences, as SPDX writes them.
func licencesOf(t *testing.T, dir string) string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "LICENSE*"))
	require.NoError(t, err)
	var names []string
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		words := strings.Join(strings.Fields(string(text)), " ")
		i := slices.IndexFunc(licences, func(l [2]string) bool { return strings.Contains(words, l[0]) })
		require.GreaterOrEqual(t, i, 0, "%s has a licence that this test does not know", file)
		names = append(names, licences[i][1])
	}
	require.NotEmpty(t, names, "the licence of %s", dir)
	return strings.Join(slices.Compact(names), " AND ")
}
