package sim

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestScenarioOfTheReleaseIsRead(t *testing.T) {
	require.NoError(t, ReadStudy("testdata/web-1-eight.json", new(Study)))
}
