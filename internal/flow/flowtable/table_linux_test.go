//go:build !race && (amd64 || arm64)

package flowtable

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTableThatDoesNotFit(t *testing.T) {
	var usual syscall.Rlimit
	require.NoError(t, syscall.Getrlimit(syscall.RLIMIT_AS, &usual))
	require.NoError(t, syscall.Setrlimit(syscall.RLIMIT_AS, &syscall.Rlimit{Cur: min(usual.Cur, 64<<30), Max: usual.Max}))
	defer syscall.Setrlimit(syscall.RLIMIT_AS, &usual)
	_, err := New(Config{MaxFlows: 2e9})
	require.ErrorIs(t, err, syscall.ENOMEM)
}
