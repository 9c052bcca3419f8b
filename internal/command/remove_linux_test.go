package command

import (
	"errors"
	"fmt"
	"os"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/command/config"
)

// Without a file, remove cannot tell the peers. But a program that embeds the router has none, which is no fault.
func TestRemoveWithoutConfiguration(t *testing.T) {
	for _, tt := range []struct {
		cause     os.PathError
		complains bool
	}{
		{os.PathError{Path: config.DefaultFile, Err: syscall.ENOENT}, false},
		{os.PathError{Path: config.DefaultFile, Err: syscall.EACCES}, true},
		{os.PathError{Path: "mistyped.yaml", Err: syscall.ENOENT}, true},
	} {
		err := explainNoPeerNotified(fmt.Errorf("%w: %w", config.ErrInvalid, &tt.cause))
		require.ErrorContains(t, err, `run "carom forget"`)
		require.Equal(t, tt.complains, errors.Is(err, config.ErrInvalid), err)
	}
}
