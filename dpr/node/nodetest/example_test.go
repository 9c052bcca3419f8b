package nodetest_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
)

// This is the body of a test. The first host drains, so the second one serves its clients.
func Example() {
	var t *testing.T // the test's parameter
	c := nodetest.New(t, 2, node.Config{Services: []node.Service{{Name: "web", Port: 80}}})
	for i := range 2 {
		go http.Serve(c.Listen(i, 80), http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Server", fmt.Sprint(i)) }))
	}
	c.WaitReady()
	c.Node(0).Drain(node.StopServing)
	client := &http.Client{Transport: &http.Transport{DialContext: c.Dial}}
	response, err := client.Get("http://host0/")
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	t.Log("served by host", response.Header.Get("Server"))
}
