package dpr_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/internal/tracking"
)

func TestSamples(t *testing.T) {
	for _, tt := range []struct {
		route route
		begun tracking.Sample
	}{
		{direct, tracking.Sample{Service: "web"}},
		{byLink, tracking.Sample{Service: "web", Redirected: true}},
		{toBackend, tracking.Sample{Host: "plain", Service: "web", Redirected: true}},
	} {
		x := newSteered(t)
		require.Empty(t, x.Samples())
		var open []*connection
		for port := range 20 { // they are open together, and none displaces another
			open = append(open, x.dial(tt.route, clientPort(2*port)).accept())
			open[port].setSocket(tracking.Open)
			x.dial(tt.route, clientPort(100+port)).accept().close()
			require.Equal(t, []tracking.Sample{tt.begun}, x.Samples(), "the second one came too soon")
		}
		x.wait(time.Second)
		for i, c := range open {
			want := tt.begun
			want.Ended, want.ByServer, want.Lasted, want.Bytes = true, i%2 == 0, time.Second, uint32(i)
			c.client(dprtest.ACK, 10)
			c.server(dprtest.ACK, i)
			if want.ByServer {
				c.server(finAck, 0)
			}
			c.client(finAck, 0)
			require.Equal(t, []tracking.Sample{want}, x.Samples())
		}
	}
}
