package lb_test

import (
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// The clients of one network get the canary host, while that can serve. All others stay where they have dialled.
func ExamplePolicyFunc() {
	office := netip.MustParsePrefix("203.0.113.0/24")
	policy := lb.PolicyFunc(func(s *lb.Snapshot) lb.Picker {
		canary := slices.IndexFunc(s.Hosts, func(h lb.Host) bool {
			return h.ID == "canary" && h.Eligible()
		})
		return lb.PickerFunc(func(f lb.Flow, _ time.Duration) lb.Choice {
			if canary >= 0 && office.Contains(f.ClientAddr.Addr()) {
				return s.Choose(canary)
			}
			return lb.Choice{Action: lb.Serve}
		})
	})

	hosts := []lb.Host{{ID: "canary", Weight: 1}, {ID: "stable", Weight: 1, Flags: lb.Local}}
	picker := policy.Build(&lb.Snapshot{Hosts: hosts})
	for _, client := range []string{"203.0.113.7:50000", "198.51.100.7:50000"} {
		choice := picker.Pick(lb.Flow{ClientAddr: netip.MustParseAddrPort(client)}, 0)
		fmt.Println(client, "gets the canary:", choice.Action == lb.Redirect)
	}
	// Output:
	// 203.0.113.7:50000 gets the canary: true
	// 198.51.100.7:50000 gets the canary: false
}
