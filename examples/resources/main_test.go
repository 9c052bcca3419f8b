package main

import (
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestThisMachineIsShown(t *testing.T) {
	var out strings.Builder
	require.NoError(t, showThisMachine(&out, 0))
	require.Regexp(t, `memory +\d+\.\d of \d+\.\d GB`, out.String())
}

// h3 has most of two resources, but takes only one client, since it lacks the third.
func TestTheScarcestResourceDecides(t *testing.T) {
	var out strings.Builder
	require.NoError(t, showChoices(&out))
	require.Equal(t,
		[]string{"goes to h1", "goes to h2", "goes to h1", "goes to h2", "goes to h1", "goes to h3", "is refused"},
		regexp.MustCompile(`goes to h\d|is refused`).FindAllString(out.String(), -1))
	require.Contains(t, out.String(), "h3 has too little GPU memory")
}
