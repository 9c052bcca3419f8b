package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestResourcesAreShown(t *testing.T) {
	var out strings.Builder
	require.NoError(t, run(&out, 0))
	require.Regexp(t, `licences +60 % of 10 .* needs 10.0 %`, out.String())
	require.Regexp(t, `memory +\d+ % of`, out.String())
}
