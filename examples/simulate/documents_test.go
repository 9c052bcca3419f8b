package main

import (
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/internal/lab/sim/catalogue"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// Every run of every scenario file can start.
func TestScenarioFiles(t *testing.T) {
	skip.Long(t, "it simulates many clients")
	t.Chdir("../..") // the files name their plots from the top of the tree
	files, err := filepath.Glob("examples/simulate/scenarios/*.json")
	require.NoError(t, err)
	require.NotEmpty(t, files)
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) { start(t, file) })
	}
}

// Every command line that the documents quote can start.
func TestDocumentedCommands(t *testing.T) {
	t.Chdir("../..")
	for files, pattern := range map[string]string{
		"*.md docs/*.md":            `(?m)^ +go run \./examples/simulate (.+)$`,
		"examples/simulate/main.go": `(?m)^//\tsimulate (.+)$`,
	} {
		commands := regexp.MustCompile(pattern).FindAllStringSubmatch(readAll(t, files), -1)
		require.NotEmpty(t, commands, files)
		for _, command := range commands {
			t.Run(command[1], func(t *testing.T) { start(t, arguments(command[1])...) })
		}
	}
}

// readAll returns the text of all files that match the patterns.
func readAll(t *testing.T, patterns string) (all string) {
	for pattern := range strings.FieldsSeq(patterns) {
		files, err := filepath.Glob(pattern)
		require.NoError(t, err)
		for _, file := range files {
			text, err := os.ReadFile(file)
			require.NoError(t, err)
			all += string(text)
		}
	}
	return all
}

// arguments splits a command line at the spaces outside double quotes.
func arguments(line string) (args []string) {
	for _, word := range regexp.MustCompile(`"[^"]*"|\S+`).FindAllString(line, -1) {
		args = append(args, strings.Trim(word, `"`))
	}
	return args
}

// start parses the arguments, and simulates the first moments of every run that they ask for.
// It leaves no files. Package figures tests the runs of -check.
func start(t *testing.T, args ...string) {
	o, err := parseOptions(args, io.Discard)
	require.NoError(t, err)
	for _, s := range o.studies {
		if s.Catalogue != nil {
			startCatalogue(t, s.Catalogue)
			continue
		}
		list, err := s.Scenarios()
		require.NoError(t, err)
		require.NotEmpty(t, list)
		for _, sc := range list {
			_, err := sim.Run(t.Context(), shrink(sc), nil)
			require.NoError(t, err, "%+v", sc)
		}
	}
}

// shrink returns the scenario with about twenty connections and a limited number of hosts, since a thousand take
// seconds to set up. It keeps the view of the full size.
func shrink(sc sim.Scenario) sim.Scenario {
	sc = sc.WithDefaults()
	sc.Hosts = min(sc.Hosts, skip.Size(100, 1000))
	sc.Length *= 20 / sc.Conns()
	sc.Warm, sc.Samples = -1, 1
	return sc
}

func startCatalogue(t *testing.T, s *catalogue.Study) {
	s.Scenario.Days, s.Scenario.Warm = 0.001, 0
	_, err := s.Run(t.Context(), func(float64) {})
	require.NoError(t, err)
}
