package policies_test

import (
	"fmt"

	"github.com/carom-dpr/carom/lb/policies"
)

func ExampleParse() {
	p, err := policies.Parse("power-of-d:d=3,gain=1")
	fmt.Printf("%+v %v\n", p, err)
	_, err = policies.Parse("stay:local=yes")
	fmt.Println(err)
	// Output:
	// {D:3 Gain:1} <nil>
	// policy stay: no parameter "local": it takes slow-start (0s to 24h0m0s, default 0s)
}
