package placement_test

import (
	"fmt"
	"log"

	"github.com/carom-dpr/carom/lb/placement"
)

// One film is more popular than its host can bear, so the host with room gets a copy.
func ExamplePlan() {
	films := []placement.Object{{ID: 1, Demand: 150}, {ID: 2, Demand: 10}}
	hosts := []placement.Host{
		{MaxObjects: 1, MaxConns: 100, Objects: []uint64{1}},
		{MaxObjects: 2, MaxConns: 100, Objects: []uint64{2}},
	}
	steps, err := placement.Plan(films, hosts, placement.Options{})
	if err != nil {
		log.Fatal(err)
	}
	for _, c := range steps.Copies {
		fmt.Println("copy film", c.Object, "to host", c.Host)
	}
	// Output: copy film 1 to host 1
}
