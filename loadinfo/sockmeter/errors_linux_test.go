package sockmeter

import (
	"bytes"
	"context"
	"log/slog"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
)

func TestErrorsArePassedOn(t *testing.T) {
	_, err := Open(Config{Period: -1})
	require.ErrorContains(t, err, "Period")
	var log bytes.Buffer
	cfg := Config{Mode: Poll, Services: web(1), Logger: slog.New(slog.NewTextHandler(&log, nil))}
	require.NoError(t, lab.Starve(func() (*Meter, error) { return Open(cfg) }))
	m, err := Open(cfg)
	require.NoError(t, err)
	require.Nil(t, m.Opened("web"), "polling cannot tell")
	require.ErrorIs(t, m.diag.dumpFamily(protoTCP, 255, 0, 0, nil), unix.EINVAL)
	require.NoError(t, m.diag.dumpFamily(protoTCP, unix.AF_APPLETALK, 0, 0, nil), "a family that the kernel cannot list")
	require.ErrorIs(t, m.diag.dumpFamily(protoUDP, unix.AF_APPLETALK, 0, 0, nil), unix.ENOENT)
	m.diag.buf = m.diag.buf[:1]
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*defaultPoll/2)
		defer cancel()
		require.NoError(t, m.Run(ctx))
	})
	require.Regexp(t, `^.*audit failed.*message of \d+ bytes"\n$`, log.String())
	require.NoError(t, m.Close())
	_, err = m.compare()
	require.ErrorIs(t, err, unix.EBADF)
	require.ErrorIs(t, m.start(Config{Mode: Exact}), unix.EBADF)
}
