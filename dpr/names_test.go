package dpr_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

// A configuration with defaults must not print as if something were wrong.
func TestZeroValuesPrintWhatTheyMean(t *testing.T) {
	require.Equal(t, "tcp", fmt.Sprint(dpr.Service{}.Proto))
	require.Equal(t, "auto", fmt.Sprint(dpr.Config{}.Mode))
}
