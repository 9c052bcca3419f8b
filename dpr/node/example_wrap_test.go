package node_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"net/http"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
)

// A web server whose clients lose no request when a host stops, whether this host or the one that they have dialled.
// HTTP/1.1 connections are closed after their response, and HTTP/2 clients are told to go away.
func ExampleNode_Wrap() {
	n, err := node.Start(node.Config{
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Services: []node.Service{{Name: "web"}}, // without a port it gets a free one, and serves alone
		Logger:   slog.New(slog.DiscardHandler),
	})
	if err != nil {
		log.Fatal(err)
	}
	ln, err := n.Listen("web")
	if err != nil {
		log.Fatal(err)
	}
	working := make(chan struct{})
	slow := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		close(working)
		time.Sleep(100 * time.Millisecond)
		fmt.Fprint(w, "the response is complete")
	})
	go http.Serve(ln, n.Wrap(slow))

	// The program stops in the middle of a request.
	stopped := make(chan error)
	go func() {
		<-working
		ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
		defer cancel()
		stopped <- n.Shutdown(ctx)
	}()
	response, err := http.Get(fmt.Sprintf("http://localhost:%d", ln.Addr().(*net.TCPAddr).Port))
	if err != nil {
		log.Fatal(err)
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	http.DefaultClient.CloseIdleConnections() // Otherwise Shutdown would wait two seconds for a further request.
	fmt.Printf("%s; Shutdown: %v\n", text, <-stopped)
	// Output: the response is complete; Shutdown: <nil>
}
