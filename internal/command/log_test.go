package command

import (
	"bytes"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A log that nobody reads blocks nobody. When it is read again, it says how many lines were lost.
func TestBlockedLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in, out := io.Pipe()
		s := newAsyncWriter(out)
		log := slog.New(slog.NewTextHandler(s, nil))
		for range 2 * maxQueuedLines {
			log.Info("line")
		}
		text := make(chan string, 1)
		go func() {
			b, _ := io.ReadAll(in)
			text <- string(b)
		}()
		s.close()
		out.Close()
		require.Regexp(t, `(?m)^\d+ lines of the log were lost`, <-text)
	})

	synctest.Test(t, func(t *testing.T) {
		in, out := io.Pipe()
		s := newAsyncWriter(out)
		slog.New(slog.NewTextHandler(s, nil)).Info("last words")
		s.close() // nobody reads at all
		in.Close()
	})
}

// In the journal, lines have a priority but no time.
func TestJournal(t *testing.T) {
	f, err := os.CreateTemp(t.TempDir(), "")
	require.NoError(t, err)
	defer f.Close()
	require.False(t, isJournal("", f))
	require.False(t, isJournal("1:2", f))
	require.False(t, isJournal("1:2", new(bytes.Buffer)))
	var out bytes.Buffer
	log := slog.New(slog.NewTextHandler(journal{&out}, &slog.HandlerOptions{Level: slog.LevelDebug, ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey {
			return slog.Attr{}
		}
		return a
	}}))
	log.Debug("a")
	log.Info("b")
	log.Warn("c")
	log.Error("d", "n", 1)
	require.Equal(t, "<7>msg=a\n<6>msg=b\n<4>msg=c\n<3>msg=d n=1\n", out.String())
}

// systemd is told when the router is ready, what its status is, and when it stops.
func TestNotify(t *testing.T) {
	path := t.TempDir() + "/n"
	conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"})
	require.NoError(t, err)
	defer conn.Close()
	t.Setenv("NOTIFY_SOCKET", path)
	r := start(t, goodSettings)
	read := func() string {
		require.NoError(t, conn.SetReadDeadline(time.Now().Add(time.Minute)))
		b := make([]byte, 1000)
		n, err := conn.Read(b)
		require.NoError(t, err)
		return string(b[:n])
	}
	require.Equal(t, "READY=1", read())
	require.Regexp(t, "^WATCHDOG=1\nSTATUS=(joining|alone)$", read())
	require.NoError(t, r.stop())
	for text := read(); text != "STOPPING=1"; text = read() {
		require.True(t, strings.HasPrefix(text, "WATCHDOG=1"))
	}
}
