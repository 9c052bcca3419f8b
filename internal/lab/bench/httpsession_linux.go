package main

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"time"
)

// Commands of sessions that the web server handles.
const (
	webRequests = 'r' // requests, one after another
	webUpgrade  = 'g' // echo after an HTTP upgrade, as with WebSockets
)

func isHTTP(kind byte) bool { return kind == webRequests || kind == webUpgrade }

// serveWeb responds with the path, or after an upgrade echoes all data.
func (s *server) serveWeb(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Served-By", string(s.Name))
	upgrade := r.Header.Get("Upgrade")
	if upgrade == "" {
		io.WriteString(w, r.URL.Path)
		return
	}
	w.Header().Set("Connection", "Upgrade")
	w.Header().Set("Upgrade", upgrade)
	w.WriteHeader(http.StatusSwitchingProtocols)
	conn, buffered, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer conn.Close()
	io.Copy(onlyWriter{conn}, onlyReader{buffered})
}

// request sends a request, checks the response, and returns the name of the server.
func (s *session) request(path string) (byte, error) {
	upgrade, length := "", len(path)
	if s.cmd == webUpgrade {
		upgrade, length = "Connection: Upgrade\r\nUpgrade: echo\r\n", 0
	}
	if _, err := fmt.Fprintf(s.conn, "GET %s HTTP/1.1\r\nHost: carom\r\n%s\r\n", path, upgrade); err != nil {
		return 0, err
	}
	// A buffer takes nothing from later readers, since the server sends only in response to a request.
	response, err := http.ReadResponse(bufio.NewReaderSize(s.conn, 512), nil)
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return 0, err
	}
	name := response.Header.Get("Served-By")
	if name == "" || string(body) != path[:length] {
		return 0, errWrongBytes
	}
	return name[0], nil
}

// sendUniqueRequest sends a unique request.
func (s *session) sendUniqueRequest() error {
	name, err := s.request("/" + strconv.FormatInt(time.Now().UnixNano(), 36))
	if err == nil && name != s.server {
		return errWrongBytes
	}
	return err
}
