package main

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

func TestMain(m *testing.M) {
	runIfChild()
	os.Exit(m.Run())
}

// limit ends a test that hangs; no result depends on it.
const limit = time.Minute

// A popular film is copied while people watch it, and marked once another is popular. Each film can
// be watched from any host at any time.
func TestFilmsFollowDemand(t *testing.T) {
	skip.Long(t, "demand shifts in real time")
	for name, start := range map[string]starter{"memory": inMemory, "namespaces": inNamespaces} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if name == "namespaces" {
				lab.Require(t)
			}
			films, err := readFilms("")
			require.NoError(t, err)
			ctx, cancel := context.WithCancel(t.Context())
			a, stop, err := startAudience(ctx, start, films, "")
			require.NoError(t, err)
			a.pace = 20 * time.Millisecond
			for v := range films { // from any host, whether it holds the film or not
				require.NoError(t, a.watch(ctx, v))
			}

			finished := make(chan struct{})
			go func() { defer close(finished); a.run(ctx, 14) }()
			countCopies := func(film int) (copies, marked int) {
				list, err := a.states(ctx)
				require.NoError(t, err)
				for _, st := range list {
					if f, isHeld := st[film]; isHeld && f.Spare {
						marked++
					} else if isHeld {
						copies++
					}
				}
				return copies, marked
			}
			a.favourite.Store(2)
			require.Eventually(t, func() bool { copies, _ := countCopies(2); return copies > 1 }, limit, period, "it is copied")
			a.favourite.Store(1)
			require.Eventually(t, func() bool { copies, _ := countCopies(2); return copies == 1 }, limit, period, "copies are marked, or gone")
			cancel()
			<-finished
			require.Empty(t, a.failures())
			require.Positive(t, a.watched.Load())
			require.NoError(t, stop())
		})
	}
}

func TestReadFilms(t *testing.T) {
	dir := t.TempDir()
	_, err := readFilms(dir)
	require.ErrorContains(t, err, "at least 3")
	for _, name := range []string{"a", "b", "c"} {
		require.NoError(t, os.Mkdir(dir+"/"+name, 0o700))
		require.NoError(t, os.WriteFile(dir+"/"+name+"/"+playlist, []byte(name), 0o600))
	}
	films, err := readFilms(dir)
	require.NoError(t, err)
	require.Len(t, films, 3)
	require.Equal(t, film{playlist: []byte("b")}, films[1])
	require.NoError(t, os.WriteFile(dir+"/c/long.ts", make([]byte, maxFile+1), 0o600))
	_, err = readFilms(dir)
	require.ErrorContains(t, err, "long.ts, next to c/index.m3u8, has 5242881 bytes")
}

// Players may request parts of a file, since a film can be a single file.
func TestRangeRequest(t *testing.T) {
	s := newSite(0, []film{{"film.m4s": []byte("0123456789")}})
	s.ready = true
	here := context.WithValue(t.Context(), http.LocalAddrContextKey, &net.TCPAddr{IP: net.IPv4(198, 18, 0, 1), Port: firstPort})
	r := httptest.NewRequestWithContext(here, "GET", "/film.m4s", nil)
	r.Header.Set("Range", "bytes=2-4")
	w := httptest.NewRecorder()
	s.ServeHTTP(w, r)
	require.Equal(t, http.StatusPartialContent, w.Code)
	require.Equal(t, "234", w.Body.String())
}

func TestColumnsAreLabelled(t *testing.T) {
	list := []state{{0: {Viewers: 12}}, {1: {Spare: true}}, {1: {Viewers: 3}}}
	require.Equal(t, "film  1  2   film  1  2   film  1  2", tableHead(2))
	require.Equal(t, "h1:  12  .   h2:   .  *   h3:   .  3", tableRow(list, 2))
}
