package node_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net/http"
	"net/netip"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
)

// The server stops first, in its usual way, and the node after it.
func ExampleNode_Close() {
	n, err := node.Start(node.Config{
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Services: []node.Service{{Name: "web", Port: 80}},
	})
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close()

	stopping, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	server := &http.Server{Addr: ":80"}
	go func() {
		defer stop()
		log.Print(server.ListenAndServe())
	}()
	<-stopping.Done()
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	if err := server.Shutdown(ctx); err != nil {
		log.Print(err)
	}
}

// A program adds a service while it runs. A change that needs a restart is refused, and names its field.
func ExampleNode_Reconfigure() {
	cfg := node.Config{
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Services: []node.Service{{Name: "web"}},
		Addr:     netip.MustParseAddr("127.0.0.1"), // in a cluster, leave this out, and give ports
		Logger:   slog.New(slog.DiscardHandler),
	}
	n, err := node.Start(cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close()

	cfg.Services = append(cfg.Services, node.Service{Name: "mail"})
	fmt.Println("added:", n.Reconfigure(cfg) == nil)

	cfg.Cluster = "another"
	if wrong, ok := errors.AsType[node.FieldError](n.Reconfigure(cfg)); ok {
		fmt.Println("refused:", wrong.Field())
	}
	// Output:
	// added: true
	// refused: Cluster
}
