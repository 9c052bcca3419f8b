package choices

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/balance/hashing"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// A client chooses its ISNs, but not its Conn.
func TestISNsMakeNoLongChain(t *testing.T) {
	c := NewLog()
	c.SetLogged([]string{"web"})
	made := control.Choice{Conn: 7}
	for i := range uint32(1000) {
		made.ISN = i << 17
		c.Note(&made)
	}
	for _, n := range c.heads {
		links := 0
		for ; n != 0; n = c.at(n).older {
			links++
		}
		require.Less(t, links, 8)
	}
}

func TestSearchIsBounded(t *testing.T) {
	c := NewLog()
	colliding := func(i int) *control.Choice { return &control.Choice{Conn: -uint64(i) * hashing.Gamma, ISN: uint32(i)} }
	for i := range 100 {
		require.Same(t, c.head(colliding(0)), c.head(colliding(i)))
		c.Note(colliding(i))
	}
	links := 0
	for i := range 100 {
		if e, _ := c.find(colliding(i)); e != nil {
			links++
		}
	}
	require.Equal(t, 16, links)
}

func TestKernelServesRetransmission(t *testing.T) {
	at := func(ms time.Duration) time.Time { return time.Unix(0, 0).Add(ms * time.Millisecond) }
	engine := func(ms time.Duration, host string, why control.Reason) control.Choice {
		return control.Choice{Service: "web", At: at(ms), Host: host, Reason: why}
	}
	kernel := func(ms time.Duration, why control.Reason) control.Choice {
		return control.Choice{Service: "web", At: at(ms), Reason: why, ByOffload: true}
	}
	type steps = []control.Choice
	atPeer, refused := engine(0, "h02", control.ByPolicy), engine(1, "", control.Refused)
	byQuota, failedOpen := kernel(1000, control.ByPolicy), kernel(1000, control.FailedOpen)
	for _, tt := range []struct {
		name  string
		steps steps
		want  string
	}{
		{"refused, then the quota", steps{atPeer, refused, byQuota}, "^h01 policy: the kernel served it .* h01 had 2 conn"},
		{"refused, then failing open", steps{atPeer, refused, failedOpen}, "^h01 failed-open"},
		{"refused, and only repeated", steps{atPeer, refused, kernel(1000, control.SamePorts)}, "^ refused"},
		{"peer gone, then the quota", steps{atPeer, byQuota}, "^h01 redispatched"},
		{"peer gone, then failing open", steps{atPeer, failedOpen}, "^h01 failed-open"},
		{"served here already", steps{engine(0, "", control.Bound), failedOpen}, "^h01 bound"},
		{"late report of the first SYN", steps{engine(1001, "h03", control.Redispatched), byQuota}, "^h03 redispatched"},
		{"late report of the second", steps{atPeer, refused, engine(1001, "h03", control.Redispatched), byQuota}, "^h03 redispatched"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := NewLog()
			policy := c.Recording("web", policies.LeastConnections{})
			policy.Build(snapshotOf(9, 1)).Pick(lb.Flow{}, 0)
			policy.Build(snapshotOf(2, 9)).(lb.QuotaPicker).LocalQuota()
			for _, made := range tt.steps {
				c.Note(&made)
			}
			got := byConn(c)[0]
			require.Regexp(t, tt.want, ServingHost(&got.Choice, "h01")+" "+reasons[got.Reason].name+": "+got.Explain("h01").Text)
		})
	}
}

// The engine notes a redirect only when the firewall has answered.
func TestPicksWaitForTheFirewall(t *testing.T) {
	const burst = 2048
	for _, tt := range []struct {
		name            string
		waiting, passed uint64 // how many picks follow, of flows that wait and that do not
		pause           time.Duration
		host, want      string
	}{
		{"a burst", burst, 0, 0, "h02", "^policy: h02 had 1 connection"},
		{"overruled in a burst", burst, 0, 0, "h03", "^overruled"},
		{"others pass", burst, 2 * maxPicks, 0, "h02", "^policy: h02 had 1 connection"},
		{"lost", maxPicks, 0, 0, "h02", "is not known$"},
		{"of an earlier connection", 0, 0, time.Minute, "", "^policy: .* was not asked"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := NewLog()
			began := time.Now()
			picker := c.Recording("web", policies.LeastConnections{}).Build(snapshotOf(9, 1, 5))
			for i := range 1 + tt.waiting + tt.passed {
				conn := hashing.Mix(i)
				picker.Pick(lb.Flow{Conn: conn}, 0)
				if i > tt.waiting {
					c.Note(&control.Choice{Conn: conn, Host: "h02"})
				}
			}
			c.Note(&control.Choice{Conn: hashing.Mix(0), At: began.Add(tt.pause), Host: tt.host})
			got := byConn(c)[hashing.Mix(0)]
			require.Regexp(t, tt.want, reasons[got.Reason].name+": "+got.Explain("h01").Text)
		})
	}
}
