package hostnet

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

type writeFunc func([]byte)

func (f writeFunc) Write(b []byte) (int, error) { f(b); return len(b), nil }

// A notice from the kernel starts a repair, and Run logs if that fails.
func TestRunLogsFailedRepairs(t *testing.T) {
	r := newRig(t).start()
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	r.cfg.Log = slog.New(slog.NewTextHandler(writeFunc(func(b []byte) { r.log.Write(b); cancel() }), nil))
	r.nics, r.repairAfter = append(r.nics, &nic{name: "vpn0"}), time.Hour
	openTUN(t, r.host, "vpn0")
	require.NoError(t, r.Run(ctx))
	require.ErrorContains(t, r.changes.Send(new(nl.NetlinkRequest)), "closed", "nothing listens any more")
	require.Regexp(t, "repair failed.*no Ethernet headers", r.log.String())
}

// Only two errors in a row mean that the socket is closed. Lost notices are no errors.
func TestHearingOutlastsErrors(t *testing.T) {
	errs := []error{io.EOF, nil, io.EOF, unix.ENOBUFS, io.EOF, io.EOF}
	changed := make(chan struct{}, 1)
	hear(func() (err error) { err, errs = errs[0], errs[1:]; return err }, changed)
	require.Empty(t, errs)
	require.Len(t, changed, 1)
}

func TestRunEndsAfterClose(t *testing.T) {
	r := newRig(t)
	n := newNet(r.config)
	require.NoError(t, errors.Join(r.host.Do(n.findInterfaces), n.Close()))
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		require.ErrorIs(t, n.Run(t.Context()), os.ErrClosed)
		require.Equal(t, settlePeriod, time.Since(began))
	})
}
