package admin_test

import (
	"fmt"
	"log"
	"log/slog"
	"net/http"
	"net/http/httptest"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/admin"
)

// A program adds the node's metrics to the registry that it serves already.
func ExampleCollector() {
	n, err := node.Start(node.Config{
		Keys: []string{"a secret that all hosts share"}, Logger: slog.New(slog.DiscardHandler),
		Services: []node.Service{{Name: "web"}}, // without a port, the host serves alone
	})
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close()
	registry := prometheus.NewRegistry()
	registry.MustRegister(prometheus.NewCounter(prometheus.CounterOpts{Name: "shop_orders_total", Help: "Orders taken."}))
	registry.MustRegister(admin.Collector(n))

	families, err := registry.Gather() // in a program: promhttp.HandlerFor(registry, promhttp.HandlerOpts{})
	if err != nil {
		log.Fatal(err)
	}
	for _, f := range families {
		if name := f.GetName(); name == "carom_router_running" || name == "shop_orders_total" { // two of many
			fmt.Println(name)
		}
	}
	// Output:
	// carom_router_running
	// shop_orders_total
}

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
