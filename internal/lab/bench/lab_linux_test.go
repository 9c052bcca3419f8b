package main

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// TestMain lets the test executable play the roles of the lab's child processes.
func TestMain(m *testing.M) {
	runIfChild()
	os.Exit(m.Run())
}

func TestLabMeasuresAndLeavesNothing(t *testing.T) {
	lab.Require(t)
	t.Setenv("TMPDIR", t.TempDir())
	o := &options{rounds: 2, seconds: 0.1, only: "upload,upload1g,latency,udp", forwarders: []string{direct, caromL2}}
	r, err := runLab(t.Context(), o)
	require.NoError(t, err)
	require.Empty(t, r.Failures)
	tab := r.Tables[0]
	for _, row := range []string{rowUpload, rowUpload1G, rowUploadCPU, rowP50, rowP99, rowUDP} {
		for _, column := range []string{direct, caromL2} {
			require.Positive(t, tab.median(row, column), "%s, %s", row, column)
		}
	}
	left, err := os.ReadDir(os.TempDir())
	require.NoError(t, err)
	require.Empty(t, left)
}

func TestLabMeasuresInUserSpace(t *testing.T) {
	lab.Require(t)
	names := []string{userspaceTunnel, waterL2}
	r, err := runLab(t.Context(), &options{rounds: 1, seconds: 0.3, only: "upload,download", forwarders: append(names, direct)})
	require.NoError(t, err)
	require.Empty(t, r.Failures)
	require.Equal(t, []string{direct}, r.Tables[0].Columns)
	require.Equal(t, names, r.Tables[1].Rows)
	for _, name := range names {
		require.Positive(t, r.Tables[1].median(name, "upload"), name)
		require.Positive(t, r.Tables[1].median(name, "download"), name)
	}
}

// wrk's errors are reported even if there are only comparisons, and no rounds.
func TestLabComparesWithBaseline(t *testing.T) {
	lab.Require(t)
	const wrk = `#!/bin/sh
echo '1000 requests in 1.00s, 3MB read'
echo 'Socket errors: connect 0, read 3, write 0, timeout 0'
echo 'Requests/sec: 1000'
`
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "wrk"), []byte(wrk), 0o700))
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	self, err := os.Executable()
	require.NoError(t, err)
	r, err := runLab(t.Context(), &options{pairs: 2, seconds: 60, only: "http", forwarders: []string{caromLocal}, baseline: self})
	require.NoError(t, err)
	require.Empty(t, r.Failures)
	require.Contains(t, r.Notes, caromLocal+": wrk had 6 errors in 2000 requests.")
	require.Len(t, r.Comparisons, 2, "the rate, and the CPU")
	require.Contains(t, r.Comparisons[0].What, "÷ baseline")
	require.Equal(t, samples{1, 1}, r.Comparisons[0].Samples)
}

func TestLabMeasuresMaps(t *testing.T) {
	lab.Require(t)
	r, err := runLab(t.Context(), &options{only: "maps", forwarders: []string{caromL2}})
	require.NoError(t, err)
	require.Empty(t, r.Failures)
	require.Len(t, r.Tables[0].samples(rowMapsEntry, "carom"), 1)
}

func TestPolicyIsMeasured(t *testing.T) {
	lab.Require(t)
	skip.Without(t, "haproxy")
	skip.Without(t, "wrk")
	r, err := runPolicy(t.Context(), &options{rounds: 1, seconds: 0.3, only: "^5 ms", forwarders: []string{withBPF.name}})
	require.NoError(t, err)
	require.Empty(t, r.Failures)
	tab := r.Tables[0]
	require.Len(t, tab.Rows, 1)
	for _, column := range tab.Columns {
		require.Positive(t, tab.median(tab.Rows[0], column), column)
	}
}

func TestMemoryIsMeasured(t *testing.T) {
	lab.Require(t)
	skip.Without(t, "haproxy")
	skip.Without(t, "wrk")
	r, err := runMemory(t.Context(), &options{connections: 1})
	require.NoError(t, err)
	tab := r.Tables[0]
	require.Len(t, tab.Rows, 2)
	for _, row := range tab.Rows {
		for _, column := range tab.Columns {
			require.Greater(t, tab.median(row, column), 1.0, "%s, %s", row, column)
		}
	}
}

func TestLabStopsWhenInterrupted(t *testing.T) {
	lab.Require(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := runLab(ctx, &options{rounds: 1, seconds: 0.1, forwarders: []string{direct}})
	require.ErrorIs(t, err, context.Canceled)
}

func TestLabRefusesAnUnknownForwarder(t *testing.T) {
	lab.Require(t)
	_, err := runLab(t.Context(), &options{rounds: 1, seconds: 0.1, forwarders: []string{direct, "carom,local"}})
	require.ErrorContains(t, err, `no forwarder "carom,local"`)
}

// The lab silently skips a comparison whose forwarder or row it does not have.
func TestComparisonsNameWhatExists(t *testing.T) {
	for _, c := range slices.Concat(comparisons, userspaceComparisons()) {
		for _, name := range []string{c.forwarder, c.base} {
			require.True(t, slices.ContainsFunc(forwarders, func(f forwarder) bool { return f.name == name }), name)
		}
		require.True(t, slices.ContainsFunc(measurements, func(m measurement) bool { return slices.Contains(m.rows, c.row) }), c.row)
	}
}

func TestServerHeedsHeaders(t *testing.T) {
	for header, size := range map[string]int{closeHeader: len(httpBody), smallHeader: smallTransfer} {
		t.Run(header, func(t *testing.T) {
			client, server := net.Pipe()
			defer client.Close()
			go serveHTTP(server)
			_, err := io.WriteString(client, "GET / HTTP/1.1\r\n"+header+"\r\n\r\n")
			require.NoError(t, err)
			response, err := http.ReadResponse(bufio.NewReader(client), nil)
			require.NoError(t, err)
			body, err := io.ReadAll(response.Body)
			require.NoError(t, err)
			require.Len(t, body, size)
			require.True(t, response.Close)
		})
	}
}

func TestParseWrk(t *testing.T) {
	const good = "  31000 requests in 1.00s, 3MB read\nRequests/sec:  12345.67\nTransfer/sec: 1MB\n"
	s, err := parseWrk(good)
	require.NoError(t, err)
	require.Equal(t, wrkResult{12345.67, 31000, 0}, *s)
	s, err = parseWrk("  Socket errors: connect 1, read 20, write 3, timeout 7\n" + good)
	require.NoError(t, err)
	require.Equal(t, 31.0, s.errors)
	require.Equal(t, 1.0, s.perThousand())
	_, err = parseWrk("unable to connect")
	require.ErrorContains(t, err, "unable to connect")
	_, err = parseWrk("0 requests in 1.00s\nRequests/sec: 0.00")
	require.ErrorContains(t, err, "no request succeeded")
}
