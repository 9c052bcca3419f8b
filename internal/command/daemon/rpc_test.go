package daemon

import (
	"context"
	"fmt"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node/admin"
)

// Whatever visitors without the secret ask for, and whether or not they wait for it, a peer gets one call of each
// kind a second. Requests with the secret get fresh results.
func TestVisitorsShareCalls(t *testing.T) {
	withNode(t, func(s *testNode) {
		handler := admin.Handler(s.node)
		gone, cancel := context.WithCancel(s.t.Context())
		cancel()
		countCalls := func(authorization string, contexts ...context.Context) int32 {
			for i := range 20 {
				since := fmt.Sprintf("/api/events?since=20%02d-01-01T00:00:00Z", i)
				for _, path := range []string{"/api/cluster", "/api/hosts/b", "/api/history", since, "/metrics", "/healthz"} {
					req := httptest.NewRequestWithContext(contexts[i%len(contexts)], "GET", "http://localhost"+path, nil)
					req.Header.Set("Authorization", authorization)
					handler.ServeHTTP(httptest.NewRecorder(), req)
					synctest.Wait()
				}
			}
			return s.programCalls.Swap(0)
		}
		for range 2 {
			require.EqualValues(s.t, 3, countCalls("", gone, s.t.Context()))
			require.EqualValues(s.t, 80, countCalls("Bearer "+secretOf(s.t, s.node), s.t.Context()))
			s.advance(int(time.Second/testPeriod) + 1)
		}
	})
}
