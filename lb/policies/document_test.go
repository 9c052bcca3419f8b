package policies

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func readGuide(t *testing.T) string {
	t.Helper()
	guide, err := os.ReadFile("../../docs/POLICIES.md")
	require.NoError(t, err)
	return string(guide)
}

// readTable returns the cells of the table below a heading of the guide, for the rows that begin with a name.
func readTable(t *testing.T, heading string) (rows [][]string) {
	t.Helper()
	_, section, found := strings.Cut(readGuide(t), "# "+heading+"\n")
	require.True(t, found, heading)
	section, _, _ = strings.Cut(section, "\n#")
	for line := range strings.Lines(section) {
		if strings.HasPrefix(line, "| `") {
			rows = append(rows, strings.Split(strings.Trim(line, "| \n"), " | "))
		}
	}
	return rows
}

// namesIn splits a cell such as "`rr`, `random`".
func namesIn(cell string) []string {
	return strings.Split(strings.ReplaceAll(cell, "`", ""), ", ")
}

// The guide names every policy, and Parse accepts what it recommends.
func TestPoliciesAreDocumented(t *testing.T) {
	var documented []string
	for _, row := range readTable(t, "All policies") {
		documented = append(documented, namesIn(row[0])...)
	}
	require.ElementsMatch(t, Names(), documented)

	specs := regexp.MustCompile("`(?:policy: )?([a-z-]+:[^` ]+)`").FindAllStringSubmatch(readGuide(t), -1)
	require.NotEmpty(t, specs)
	for _, spec := range specs {
		_, err := Parse(spec[1])
		require.NoError(t, err)
	}
}

// The guide has each policy's parameters, with the ranges and defaults that Parse's error lists.
func TestParametersAreDocumented(t *testing.T) {
	rows := readTable(t, "Parameters")
	asInGuide := strings.NewReplacer("h0m0s", "h", " or ", ", ")
	for _, name := range Names() {
		var documented []string
		for _, row := range rows {
			keys, owners, def, values := row[0], row[1], row[2], row[3]
			if owners != "all" && !slices.Contains(namesIn(owners), name) {
				continue
			}
			for _, key := range namesIn(keys) {
				documented = append(documented, fmt.Sprintf("%s (%s, default %s)", key, values, def))
			}
		}
		_, err := Parse(name + ":unknown=1")
		require.Error(t, err)
		taken := regexp.MustCompile(`[a-z-]+ \(.*?\)`).FindAllString(asInGuide.Replace(err.Error()), -1)
		require.ElementsMatch(t, taken, documented, "the parameters of %s in docs/POLICIES.md", name)
	}
}
