package resource_test

import (
	"fmt"
	"log"
	"time"

	"github.com/carom-dpr/carom/loadinfo/resource"
)

// A program measures a resource of its own, and asks how much of the rest one more connection would take.
func ExampleRegistry() {
	encoders := resource.MeterFunc(func(time.Time) (resource.Use, error) { return resource.Use{Used: 8, Capacity: 16}, nil })
	r := resource.NewRegistry()
	if err := r.Add(resource.Resource{Name: "encoders", Meter: encoders}); err != nil {
		log.Fatal(err)
	}
	now := time.Now()
	r.Sample(now)
	fmt.Println(r.LoadFactor(map[string]float64{"encoders": 2}, now))
	// Output: 0.25 true
}
