package command

import (
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheck(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/well" {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	defer server.Close()
	at := netip.MustParseAddrPort(strings.TrimPrefix(server.URL, "http://"))
	for text, want := range map[string]string{
		"tcp":            "",
		"http /well":     "",
		"http /sick":     "status 503",
		"http /sick 503": "",
		"http /well 204": "status 200",
		writeProgram(t, `test "$*" = `+at.String()):   "",
		writeProgram(t, "echo it is ill >&2; exit 1"): "exit status 1: it is ill",
	} {
		check, err := parseCheck(text)
		require.NoError(t, err, text)
		if err := check(at)(t.Context()); want == "" {
			require.NoError(t, err, text)
		} else {
			require.ErrorContains(t, err, want, text)
		}
	}
	for _, text := range []string{"", "http", "http well", "http /well ok", "http /well 99", "ping", "/no/such/program"} {
		_, err := parseCheck(text)
		require.Error(t, err, text)
	}
}
