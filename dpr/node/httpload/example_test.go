package httpload_test

import (
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/netip"
	"os"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/httpload"
)

func ExampleWrap() {
	hello := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "hello") })

	web := node.Service{Name: "web"} // With a Port, and on a real address, the host joins its peers.
	balanced := httpload.Wrap(&web, hello)
	n, err := node.Start(node.Config{
		Addr:     netip.MustParseAddr("127.0.0.1"),
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Services: []node.Service{web},
	})
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	server := &http.Server{Handler: balanced}
	go server.Serve(ln)
	defer server.Close()

	response, err := http.Get("http://" + ln.Addr().String())
	if err != nil {
		log.Fatal(err)
	}
	defer response.Body.Close()
	io.Copy(os.Stdout, response.Body)
	// Output: hello
}
