package admin_test

import (
	"log"
	"net/http"
	"os"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/admin"
)

func ExampleHandler() {
	n, err := node.Start(node.Config{Keys: []string{os.Getenv("CAROM_KEY")}, Services: []node.Service{{Name: "web", Port: 80}}})
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close()
	// Prometheus scrapes http://127.0.0.1:6090/metrics, and the page is at http://127.0.0.1:6090/.
	log.Print(http.ListenAndServe("127.0.0.1:6090", admin.Handler(n)))
}
