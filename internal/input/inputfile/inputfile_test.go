package inputfile

import (
	"bytes"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func write(t *testing.T, content []byte) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, content, 0o600))
	return path
}

func makePipe(t *testing.T) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "pipe")
	require.NoError(t, syscall.Mkfifo(path, 0o600))
	return path
}

func TestReadUpToTheLimit(t *testing.T) {
	for _, size := range []int{0, 1, MaxSize} {
		content, err := Read(write(t, make([]byte, size)))
		require.NoError(t, err)
		require.Len(t, content, size)
	}
}

func TestReadNamesTheCause(t *testing.T) {
	for path, want := range map[string]string{
		write(t, make([]byte, MaxSize+1)): "the limit of 4 MiB",
		"/dev/zero":                       "the limit of 4 MiB",
		makePipe(t):                       "a pipe to which nothing was written",
		t.TempDir():                       "is a directory",
		"nowhere":                         "no such file",
	} {
		_, err := Read(path)
		require.ErrorContains(t, err, want)
		require.ErrorAs(t, err, new(*fs.PathError))
		require.ErrorContains(t, ReadLines(path, func([]byte) error { return nil }), want)
	}
}

func TestLinesTogetherMayExceedTheLimit(t *testing.T) {
	line := append(make([]byte, MaxSize/2), '\n')
	var lengths []int
	require.NoError(t, ReadLines(write(t, bytes.Repeat(line, 3)), func(line []byte) error {
		lengths = append(lengths, len(line))
		return nil
	}))
	require.Equal(t, []int{MaxSize / 2, MaxSize / 2, MaxSize / 2}, lengths)
}

func TestPipeIsReadIfItEnds(t *testing.T) {
	path := makePipe(t)
	writer, err := os.OpenFile(path, os.O_RDWR, 0)
	require.NoError(t, err)
	defer writer.Close()
	require.ErrorContains(t, read(path, time.Millisecond, nil), "has not ended within 1ms")

	_, err = writer.WriteString("text")
	require.NoError(t, err)
	require.NoError(t, read(path, time.Hour, func(file io.Reader) error {
		require.NoError(t, writer.Close())
		content, err := io.ReadAll(file)
		require.Equal(t, "text", string(content))
		return err
	}))
}
