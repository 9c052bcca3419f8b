package client

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/carom-dpr/carom/internal/inspect"
)

// Any local user can bind an abstract socket, and a program without a router has nothing that proves its privileges. So
// root sends such a program no command. It only asks why the program has no router, and quotes the answer in an error.

// checkOwner closes a connection to an abstract socket, and returns an error, unless the program behind it can be believed.
func checkOwner(conn net.Conn, socket string) error {
	err := inspect.CheckOwner(conn)
	if err == nil {
		return nil
	}
	defer conn.Close()
	if socket == inspect.AloneSocket && errors.Is(err, inspect.ErrStranger) {
		if why := askWhyAlone(conn); why != "" {
			return fmt.Errorf("%w. Any user could have written its answer, so check it before you act on it: %s", err, why)
		}
	}
	return err
}

// askWhyAlone returns why a stranger's program claims to have no router, as one quoted line of limited length. It returns ""
// if the program gives no reason in time.
func askWhyAlone(conn net.Conn) string {
	const maxResponse = 16 << 10
	_ = conn.SetDeadline(time.Now().Add(lastAnswerTime))             // fails only if conn is closed
	_, _ = io.WriteString(conn, "GET /api/cluster HTTP/1.0\r\n\r\n") // after a failure the read fails, too
	res, err := http.ReadResponse(bufio.NewReader(io.LimitReader(conn, maxResponse)), nil)
	if err != nil {
		return ""
	}
	defer res.Body.Close()
	var failure struct{ Error string }
	if json.NewDecoder(res.Body).Decode(&failure) != nil || failure.Error == "" {
		return ""
	}
	return fmt.Sprintf("%.600q", failure.Error)
}
