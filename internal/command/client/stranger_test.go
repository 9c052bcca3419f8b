package client

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestAStrangersAnswerIsOnlyQuoted(t *testing.T) {
	const header = "HTTP/1.0 503 Service Unavailable\r\n\r\n"
	for name, tt := range map[string]struct{ response, want string }{
		"a reason":           {header + `{"error": "no address"}`, `"no address"`},
		"control characters": {header + `{"error": "\"\nh1 is up\u001b[2J"}`, `"\"\nh1 is up\x1b[2J"`},
		"a long reason":      {header + `{"error": "` + strings.Repeat("x", 2000) + `"}`, `"` + strings.Repeat("x", 600) + `"`},
		"a flood":            {header + `{"error": "` + strings.Repeat("x", 1<<20) + `"}`, ""},
		"a cluster":          {"HTTP/1.0 200 OK\r\n\r\n" + `{"hosts": [{"id": "h1"}]}`, ""},
		"no HTTP":            {"hello\n", ""},
		"silence":            {},
	} {
		synctest.Test(t, func(t *testing.T) {
			conn, stranger := net.Pipe()
			defer conn.Close()
			go func() {
				http.ReadRequest(bufio.NewReader(stranger))
				io.WriteString(stranger, tt.response)
			}()
			require.Equal(t, tt.want, askWhyAlone(conn), name)
		})
	}
}
