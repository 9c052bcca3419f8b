package lb_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/lb/policies"
)

// Two copies of the example's proxy give a client the same backend.
func TestProxiesAgree(t *testing.T) {
	listChoices := func() (chosen []string) {
		var backends []*backend
		for _, name := range []string{"a", "b", "c"} {
			record := func(http.ResponseWriter, *http.Request) { chosen = append(chosen, name) }
			backends = append(backends, &backend{name: name, weight: 100, handler: http.HandlerFunc(record)})
		}
		proxy := newProxy(policies.Rendezvous{By: policies.ByClient}, backends...)
		for i := range 100 {
			req := httptest.NewRequest(http.MethodGet, "/", nil)
			req.RemoteAddr = fmt.Sprintf("192.0.2.%d:1234", i)
			proxy.ServeHTTP(httptest.NewRecorder(), req)
		}
		return chosen
	}
	first := listChoices()
	require.Subset(t, first, []string{"a", "b", "c"})
	require.Equal(t, first, listChoices())
}
