package policies

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The guide names every policy, and Parse accepts what it recommends.
func TestPoliciesAreDocumented(t *testing.T) {
	doc, err := os.ReadFile("../../docs/POLICIES.md")
	require.NoError(t, err)
	for _, name := range Names() {
		require.True(t, regexp.MustCompile("`"+name+"[`:]").Match(doc), "docs/POLICIES.md does not name `%s`", name)
	}
	rows := regexp.MustCompile(`(?m)^\|.*`).FindAllString(string(doc), -1)
	specs := regexp.MustCompile("`([^`]+)`").FindAllStringSubmatch(strings.Join(rows, "\n"), -1)
	require.NotEmpty(t, specs)
	for _, spec := range specs {
		_, err := Parse(spec[1])
		require.NoError(t, err)
	}
}
