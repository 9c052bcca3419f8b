package admin_test

import (
	"fmt"
	"log"
	"log/slog"
	"net/http"
	"net/http/httptest"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/admin"
)

func ExampleHandler() {
	n, err := node.Start(node.Config{
		Keys: []string{"a secret that all hosts share"}, Logger: slog.New(slog.DiscardHandler),
		Services: []node.Service{{Name: "web"}}, // without a port, the host serves alone
	})
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close()
	server := httptest.NewServer(admin.Handler(n)) // in a program: go admin.ListenAndServe("127.0.0.1:6090", n)
	defer server.Close()

	for _, path := range []string{"/metrics", "/healthz"} {
		res, err := http.Get(server.URL + path)
		if err != nil {
			log.Fatal(err)
		}
		res.Body.Close()
		fmt.Println(path, res.Status)
	}
	// Output:
	// /metrics 200 OK
	// /healthz 503 Service Unavailable
}
