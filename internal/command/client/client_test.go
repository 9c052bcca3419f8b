package client

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// A slowRouter answers pings at once. For any other request it writes one line after each pause, three in all.
// From freezesAt on it writes nothing.
type slowRouter struct {
	pause     time.Duration
	freezesAt time.Time
}

func (s slowRouter) RoundTrip(r *http.Request) (*http.Response, error) {
	ctx := r.Context()
	work := func(d time.Duration) error {
		var done <-chan time.Time
		if time.Until(s.freezesAt) > d {
			done = time.After(d)
		}
		select {
		case <-done:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if r.URL.Path == "/api/self" {
		return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody}, work(0)
	}
	if err := work(s.pause); err != nil {
		return nil, err
	}
	body, w := io.Pipe()
	go func() {
		fmt.Fprintln(w, "{}")
		var err error
		for n := 1; n < 3 && err == nil; n++ {
			if err = work(s.pause); err == nil {
				fmt.Fprintln(w, "{}")
			}
		}
		w.CloseWithError(err)
	}()
	return &http.Response{StatusCode: http.StatusOK, Body: body}, nil
}

func TestACallLastsAsLongAsTheRouterLives(t *testing.T) {
	const (
		pause = 10 * time.Minute
		never = 24 * time.Hour
	)
	reload := func(ctx context.Context, c *Client) error {
		return c.Do(ctx, "POST", "/api/reload", nil, new(struct{}))
	}
	list := func(ctx context.Context, c *Client) error {
		return c.call(ctx, "GET", "/api/flows", nil, func(in *json.Decoder) error { return printFlows(in, io.Discard, false) })
	}
	for name, tt := range map[string]struct {
		call                   func(context.Context, *Client) error
		freeze, timeout, takes time.Duration
		says                   string
	}{
		"a slow reload":                 {call: reload, freeze: never, takes: pause},
		"a long listing":                {call: list, freeze: never, takes: 3 * pause},
		"a frozen reload":               {call: reload, takes: time.Minute, says: "may still take effect"},
		"a frozen listing":              {call: list, takes: time.Minute, says: "does not answer"},
		"a listing that freezes midway": {call: list, freeze: pause + time.Minute, takes: pause + 2*time.Minute, says: "does not answer"},
		"a short timeout":               {call: list, timeout: 5 * time.Second, takes: 5 * time.Second, says: "does not answer"},
		"a long timeout":                {call: list, timeout: time.Hour, takes: time.Hour, says: "does not answer"},
		"a live router after a timeout": {call: reload, freeze: never, timeout: time.Second, takes: pause},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), never)
			defer cancel()
			began := time.Now()
			c := &Client{http: &http.Client{Transport: slowRouter{pause: pause, freezesAt: began.Add(tt.freeze)}}}
			if tt.timeout > 0 {
				c.Deadline = began.Add(tt.timeout)
			}
			err := tt.call(ctx, c)
			require.InDelta(t, tt.takes, time.Since(began), float64(pingInterval), name)
			if tt.says == "" {
				require.NoError(t, err, name)
				return
			}
			require.ErrorIs(t, err, cli.ErrUnreachable, name)
			require.ErrorContains(t, err, tt.says, name)
		})
	}
}

// The kernel accepts connections at a socket that nobody serves, as it does for a frozen router.
func TestTheTimeoutHoldsFromTheFirstCall(t *testing.T) {
	skip.Long(t, "it waits for a real socket")
	socket := filepath.Join(t.TempDir(), "s")
	ln, err := net.Listen("unix", socket)
	require.NoError(t, err)
	defer ln.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	for cmd, want := range map[*cobra.Command]int{drainCommand(): cli.ExitFailed, undrainCommand(): cli.ExitUnreachable} {
		var errs strings.Builder
		require.Equal(t, want, cli.Execute(ctx, cmd, []string{"--socket", socket, "--wait", "--timeout", "1s"}, io.Discard, &errs))
		require.Contains(t, errs.String(), "does not answer")
	}
}
