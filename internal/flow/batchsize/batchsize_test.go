package batchsize

import (
	"go/build"
	"testing"

	"github.com/stretchr/testify/require"
)

// The compiler accepts any tag. With a wrong one, tests would pass without crossing a bound.
func TestTagChoosesTheTinySizes(t *testing.T) {
	tagged := build.Default
	tagged.BuildTags = []string{Tag}
	p, err := tagged.ImportDir(".", 0)
	require.NoError(t, err)
	require.Equal(t, []string{"normal.go"}, p.IgnoredGoFiles)
}
