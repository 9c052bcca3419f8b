// Package upgrade recognizes the HTTP requests after which a connection may carry another protocol.
package upgrade

import "net/http"

// IsRequested reports whether a request asks for a lasting stream, such as a WebSocket or a tunnel (RFC 9110, sections
// 7.8 and 9.3.6). An offer of h2c does not count, since Java's client makes one with each ordinary request.
func IsRequested(r *http.Request) bool {
	protocol := r.Header.Get("Upgrade")
	changesProtocol := protocol != "" && protocol != "h2c"
	return changesProtocol || r.Method == http.MethodConnect
}
