package policies

import (
	"math"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// Stay chooses the entry host for each connection, whatever its state.
//
// It is what round-robin DNS alone does. It is enough if clients spread evenly and every host is far from
// full. Otherwise it is the worst choice: at load 0.9 the mean response is 10 service times, and the cache of
// a popular resolver can fill one host. An engine still redispatches a connection to a peer if no server
// listens here.
type Stay struct{}

// Build implements [lb.Policy].
func (Stay) Build(*lb.Snapshot) lb.Picker { return stay{} }

type stay struct{}

func (stay) Pick(lb.Flow, time.Duration) lb.Choice { return lb.Choice{} }

// LocalQuota implements [lb.QuotaPicker].
func (stay) LocalQuota() int { return math.MaxInt32 }
