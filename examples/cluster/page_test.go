package main

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// With -page the load outlasts -requests, and the page shows all hosts. Only the secret opens it.
func TestPageShowsEndlessLoad(t *testing.T) {
	for _, load := range []string{"-concurrency=0", "-concurrency=2"} {
		t.Run(load, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				o, err := parseOptions([]string{"-page", "-hosts=2", "-slots=1", "-requests=4", load}, io.Discard)
				require.NoError(t, err)
				ctx, interrupt := context.WithTimeout(t.Context(), time.Minute)
				defer interrupt()
				c, err := newMemoryCluster(ctx, o)
				require.NoError(t, err)
				defer func() { require.NoError(t, c.Close()) }()
				ended := make(chan error, 1)
				go func() { ended <- c.runLoad(ctx) }()
				time.Sleep(time.Second)
				r := c.result()
				require.Greater(t, r.Requests, o.Requests)
				require.Zero(t, r.Failed, r.firstError)
				require.Empty(t, r.latencies, "they would fill the memory")

				p, err := c.page()
				require.NoError(t, err)
				secret := strings.TrimPrefix(p.fragment, "#key=")
				require.Contains(t, get(p, "/api/cluster", secret).Body.String(), `"h2"`)
				require.Equal(t, http.StatusOK, get(p, "/api/flows", secret).Code)
				require.Equal(t, http.StatusUnauthorized, get(p, "/api/flows", "guessed").Code)

				interrupt()
				require.ErrorIs(t, <-ended, errInterrupted)
				time.Sleep(time.Second) // the servers finish their requests
			})
		})
	}
}

func get(p page, path, secret string) *httptest.ResponseRecorder {
	req := httptest.NewRequest("GET", "http://127.0.0.1"+path, nil)
	req.Header.Set("Authorization", "Bearer "+secret)
	w := httptest.NewRecorder()
	p.handler.ServeHTTP(w, req)
	return w
}
