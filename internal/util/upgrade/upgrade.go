// Package upgrade recognizes the HTTP requests after which a connection may carry another protocol.
package upgrade

import (
	"net/http"
	"strings"
)

// IsRequested reports whether a request asks for a lasting stream, such as a WebSocket or a tunnel (RFC 9110, sections
// 7.8 and 9.3.6). Offers of h2c and TLS do not count, since Java's clients make them with ordinary requests.
func IsRequested(r *http.Request) bool {
	protocol := r.Header.Get("Upgrade")
	staysHTTP := protocol == "" || protocol == "h2c" || strings.HasPrefix(protocol, "TLS/")
	return !staysHTTP || r.Method == http.MethodConnect
}
