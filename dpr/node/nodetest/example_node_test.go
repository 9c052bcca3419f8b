package nodetest_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/lb/policies"
)

// A host that drains redirects its own clients to its peers.
func Example_drain() {
	policy := policies.LeastConnections{Gain: 1000} // redirects only what this host must not serve
	t := new(exampleT)                              // in a test, use its own t
	defer t.end()
	c := nodetest.New(t, 2, node.Config{Services: []node.Service{{Name: "web", Port: 80, Policy: policy}}})
	for i := range 2 {
		go http.Serve(c.Listen(i, 80), http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "host", i) }))
	}
	c.WaitReady()
	client := &http.Client{Transport: &http.Transport{DialContext: c.Dial, DisableKeepAlives: true}}
	askHost0 := func() string {
		response, err := client.Get("http://host0/")
		if err != nil {
			log.Fatal(err)
		}
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return string(text)
	}

	fmt.Println("before the drain:", askHost0())

	c.Node(0).Drain(node.StopServing)
	defer c.Node(0).Drain(0) // ends the drain
	server := askHost0()
	for deadline := time.Now().Add(time.Minute); server == "host0" && time.Now().Before(deadline); {
		server = askHost0() // it still serves while its only peer's report is late
	}
	fmt.Println("during the drain:", server)
	// Output:
	// before the drain: host0
	// during the drain: host1
}

// Programs on different hosts call each other over the cluster's authenticated channel.
func Example_call() {
	mux := http.NewServeMux()
	mux.HandleFunc("POST /invalidate", func(w http.ResponseWriter, r *http.Request) {
		var keys []string
		if err := json.NewDecoder(r.Body).Decode(&keys); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		json.NewEncoder(w).Encode(fmt.Sprintf("dropped %d keys for %s", len(keys), node.CallerID(r)))
	})
	t := new(exampleT) // in a test, use its own t
	defer t.end()
	c := nodetest.New(t, 2, node.Config{Handler: mux})
	c.WaitReady()

	var response string
	if err := c.Node(0).Call(context.Background(), "host1", "/invalidate", []string{"a", "b"}, &response); err != nil {
		log.Fatal(err)
	}
	fmt.Println(response)
	// Output: dropped 2 keys for host0
}

// A server reports its requests in flight as its load. The router cannot count those of HTTP/2, which share a connection.
func Example_load() {
	var inFlight atomic.Int64
	service := node.Service{Name: "web", Port: 80, Load: func() int { return int(inFlight.Load()) }}
	finish := make(chan struct{})
	defer close(finish)
	handler := http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		inFlight.Add(1)
		defer inFlight.Add(-1)
		<-finish // the work
	})

	t := new(exampleT) // in a test, use its own t
	defer t.end()
	c := nodetest.New(t, 1, node.Config{Services: []node.Service{service}})
	http2 := new(http.Protocols)
	http2.SetUnencryptedHTTP2(true)
	go (&http.Server{Handler: handler, Protocols: http2}).Serve(c.Listen(0, 80))
	c.WaitReady()

	client := &http.Client{Transport: &http.Transport{DialContext: c.Dial, Protocols: http2, MaxConnsPerHost: 1}}
	for range 3 {
		go client.Get("http://host0/")
	}
	status := c.Node(0).Status().Services["web"]
	for status.Waiting < 3 { // the router calls Load twice a second
		time.Sleep(10 * time.Millisecond)
		status = c.Node(0).Status().Services["web"]
	}
	fmt.Println("load:", status.Waiting)
	// Output: load: 3
}

// An exampleT stands in for the *testing.T that an example lacks.
type exampleT struct {
	testing.TB
	cleanups []func()
}

func (*exampleT) Helper()                           {}
func (*exampleT) Failed() bool                      { return false }
func (*exampleT) Errorf(format string, args ...any) { log.Panicf(format, args...) }
func (*exampleT) Fatalf(format string, args ...any) { log.Panicf(format, args...) }
func (t *exampleT) Cleanup(f func())                { t.cleanups = append(t.cleanups, f) }

func (t *exampleT) end() {
	for _, f := range slices.Backward(t.cleanups) {
		f()
	}
}
