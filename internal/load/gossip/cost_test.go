package gossip

import (
	"fmt"
	"log/slog"
	"math"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"text/tabwriter"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// What gossip costs each host of a cluster, measured and calculated. A host receives as
// much as it sends. Package reports has a test with the same name for other ways to send
// reports:
//
//	CAROM_LONG=1 go test ./internal/load/reports ./internal/load/gossip -run TestCost -v
//	CAROM_LONG=1 go test ./internal/load/gossip -run TestCost -v -timeout 1h -args -hosts 10,100,1000
func TestCost(t *testing.T) {
	skip.Long(t, "measures figures of whole clusters")
	var table strings.Builder
	w := tabwriter.NewWriter(&table, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(w, "per host and second\thosts\tpackets\tbytes\tof them by streams\ta report every\t")
	var length int
	for s := range strings.SplitSeq(*figureHosts, ",") {
		n, err := strconv.Atoi(s)
		require.NoError(t, err)
		bubble.Run(t, s, func(t *testing.T) {
			var measured rates
			measured, length = measureCost(t, n)
			computed := expectedCost(n, length)
			// Hosts in one process report at the same ticks, so some rounds have
			// nothing to send.
			require.InEpsilon(t, computed.packets, measured.packets, 0.15)
			require.InEpsilon(t, computed.bytes, measured.bytes, 0.3)
			measured.print(w, "measured", n)
		})
	}
	for _, n := range []int{10, 1000, 10_000} {
		expectedCost(n, length).print(w, "computed", n)
	}
	require.NoError(t, w.Flush())
	t.Log("\n" + table.String())
}

// rates are what one host sends per second, in packets and in bytes including headers.
type rates struct {
	packets, bytes, streamed float64
	period                   time.Duration
}

func (r rates) print(w *tabwriter.Writer, name string, hosts int) {
	fmt.Fprintf(w, "%s\t%d\t%.1f\t%.0f\t%.0f\t%v\t\n", name, hosts, r.packets, r.bytes, r.streamed, r.period.Round(time.Millisecond))
}

// measureCost starts a cluster and measures it for three minutes, or less if it is large:
// in less time, exchanges by streams are too rare for a fair sample.
func measureCost(t *testing.T, n int) (rates, int) {
	net, tap := newNetwork(), &tap{}
	net.onSend = tap.record
	hosts := startHosts(t, net, n, hostConfig{change: func(c *Config) { c.Logger = slog.New(slog.DiscardHandler) }})
	waitUntilAllUp(t, hosts)
	synctest.Sleep(20 * time.Second) // until everything is known everywhere
	window := min(3*time.Minute, 10_000*time.Second/time.Duration(n))
	net.streamed.Store(0)
	c := tap.during(window, n)
	streamed := float64(net.streamed.Load()) / window.Seconds() / float64(n)
	period, _ := hosts[0].g.pace()
	_, length := hosts[0].g.queue.size()
	stopAll(hosts...)
	return rates{c.datagrams, c.bytes + streamed, streamed, period}, length
}

// expectedCost calculates the rates from the length of a report. In each round a host sends
// to fanout others, and each second it sends a ping and an ack. All of these carry
// reports: each version as often as copies says, if there is room. Every 30 s, and more
// rarely with more than 32 hosts, it sends everything to one host, and one requests the
// same.
func expectedCost(n, length int) rates {
	g := &Gossip{cfg: Config{
		Period:   reports.DefaultPeriod,
		Interval: defaultInterval, MaxDatagram: defaultMaxDatagram,
		Table: reports.NewTable(reports.TableConfig{}), Logger: slog.New(slog.DiscardHandler),
	}, queue: newRelayQueue()}
	for i := range n {
		g.queue.put(&reports.Report{ID: strconv.Itoa(i)}, make([]byte, length), time.Time{}, false)
	}
	period, _ := g.pace()
	packets := fanout/defaultInterval.Seconds() + 2
	message := float64(length + messageOverhead)
	fits := packets * (defaultMaxDatagram - roundOverhead)
	relayed := min(fits, float64(n*g.retransmitLimit())/period.Seconds()*message)
	const around = udpOverhead + 29 + trailerLen + crcLen + 2 // encryption; type and number of parts of a compound message
	exchange := 30 * time.Second * time.Duration(1+math.Ceil(max(0, math.Log2(float64(n)/32))))
	const member = 110 // for a name of usual length
	streamed := 2 * float64(n) * (message + member) / exchange.Seconds()
	return rates{packets, relayed + packets*around + streamed, streamed, period}
}
