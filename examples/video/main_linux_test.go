package main

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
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

// With placement, a popular film is copied while people watch it, and a copy makes way for the next hit. Without
// placement the films stay, and viewers are lost. No film breaks off in either cluster.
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
			fixed, err := startCluster(t.Context(), start, setup{}, films)
			require.NoError(t, err)
			defer func() { require.NoError(t, fixed.stop()) }()
			placed, err := startCluster(t.Context(), start, setup{Placement: true}, films)
			require.NoError(t, err)
			defer func() { require.NoError(t, placed.stop()) }()

			holders := func(c *cluster, film int) (n int) {
				list, err := c.states(t.Context())
				assert.NoError(t, err)
				for _, st := range list {
					if _, holds := st[film]; holds {
						n++
					}
				}
				return n
			}
			a := newAudience(films, 300*time.Millisecond, fixed, placed)
			a.favourite.Store(2)
			var viewers sync.WaitGroup
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			viewers.Go(func() { a.run(ctx) })
			require.Eventually(t, func() bool { return holders(placed, 2) == hosts }, limit, period, "the hit is copied")
			a.favourite.Store(1)
			require.Eventually(t, func() bool { return holders(placed, 2) < hosts }, limit, period, "a copy of the old hit is deleted")
			require.Eventually(t, func() bool { return fixed.lost.Load() > placed.lost.Load()+crowd }, limit, period, "placement saves viewers")
			cancel()
			viewers.Wait()

			require.Equal(t, 1, holders(fixed, 1))
			require.Positive(t, fixed.admitted.Load())
			require.NoError(t, fixed.failure())
			require.NoError(t, placed.failure())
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
	s := newSite(0, []film{{"film.m4s": []byte("0123456789")}}, false)
	s.ready = true
	here := context.WithValue(t.Context(), http.LocalAddrContextKey, &net.TCPAddr{IP: net.IPv4(198, 18, 0, 1), Port: firstPort})
	r := httptest.NewRequestWithContext(here, "GET", "/film.m4s", nil)
	r.Header.Set("Range", "bytes=2-4")
	w := httptest.NewRecorder()
	s.ServeHTTP(w, r)
	require.Equal(t, http.StatusPartialContent, w.Code)
	require.Equal(t, "234", w.Body.String())
}

func TestChangesAreTold(t *testing.T) {
	before := []state{{0: 1, 2: 0}, {1: 7}, {2: 1}}
	now := []state{{0: 1, 1: 0}, {1: 8}, {2: 1, 1: 1}}
	require.Equal(t, []string{
		"h1 deletes its copy of film 3 (1 watching), and copies film 2 (9 watching)",
		"h3 copies film 2 (9 watching)",
	}, describeChanges(before, now))
	require.Equal(t, "h1 holds films 1 2, h2 holds films 2, h3 holds films 2 3.", describeHoldings(now))
}
