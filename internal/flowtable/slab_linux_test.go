//go:build !race

package flowtable

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSlabThatCannotBeMapped(t *testing.T) {
	_, err := newSlab(-hugePage, 0)
	require.ErrorIs(t, err, syscall.EINVAL)
}
