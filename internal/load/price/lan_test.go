package price

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/lb"
)

// A phase is what a host with two peers sees for some time.
type phase struct {
	seconds             int
	dialled, peerRate   float64
	redirected          float64 // of dialled, less those that peers redirect here, while there is no price
	wait, peerWait      time.Duration
	open, idle, waiting int32
	handshakes          int64 // of open
	peerOpen            uint32
}

// listPrices returns a character for each half second of the phases: "$" with the price, and "." without it.
func listPrices(phases ...phase) (list string) {
	const step = 500 * time.Millisecond
	var (
		lan             LAN
		now             time.Duration
		dialled, served float64
		idle, waiting   atomic.Int32
	)
	lan.SetPrices(&lb.Snapshot{Hosts: []lb.Host{{Flags: lb.Local}}}, Clients{}, now)
	for _, p := range phases {
		idle.Store(p.idle)
		waiting.Store(p.waiting)
		for range 2 * p.seconds {
			now += step
			dialled += p.dialled * step.Seconds()
			servedRate := p.dialled
			if !lan.isPriced {
				servedRate -= p.redirected
			}
			served += servedRate * step.Seconds()
			feed := lb.Feed{Reported: uint32(p.open), Idle: lb.GaugeOf(&idle), Waiting: lb.GaugeOf(&waiting)}
			peer := lb.Host{Weight: 100, Rate: p.peerRate, MeanWait: p.peerWait, Feed: lb.Feed{Reported: p.peerOpen}}
			own := lb.Host{Weight: 100, Rate: servedRate, MeanWait: p.wait, Flags: lb.Local, Feed: feed}
			snap := &lb.Snapshot{Hosts: []lb.Host{own, peer, peer}}
			lan.SetPrices(snap, Clients{Dialled: uint64(dialled), Served: uint64(served), Handshakes: p.handshakes}, now)
			if snap.Hosts[1].Price > 0 {
				list += "$"
			} else {
				list += "."
			}
		}
	}
	return list
}

func TestPriceOnALAN(t *testing.T) {
	const ms = time.Millisecond
	cheap := phase{seconds: 1, dialled: 5000, peerRate: 5000, wait: ms / 10, peerWait: ms / 10, open: 16, peerOpen: 16}
	like := func(seconds int, edit func(*phase)) phase {
		p := cheap
		p.seconds = seconds
		edit(&p)
		return p
	}
	rate := func(r float64) phase { return like(1, func(p *phase) { p.dialled = r }) }
	uneven := like(2, func(p *phase) { p.wait, p.peerRate, p.redirected = 2*ms, 0, 3300 })
	for _, tt := range []struct {
		name   string
		phases []phase
		want   string
	}{
		{"a surge that the peers have not reported yet", []phase{like(1, func(p *phase) { p.peerRate = 0 }), cheap}, "$$$$"},
		{"peers that have the price already", []phase{like(1, func(p *phase) { p.redirected = 1600 })}, "$$"},
		{"a host that sheds a fifth of a surge", []phase{like(1, func(p *phase) { p.peerRate, p.redirected = 0, 1000 })}, ".."},
		{"a favoured host that redirects nobody", []phase{like(3, func(p *phase) { p.peerRate = 0 })}, "$$$..."},
		{"a pause", []phase{cheap, {seconds: 4}, cheap}, "$$$$$$$$$$$$"},
		{"a long pause", []phase{cheap, {seconds: 11}}, "$$$$$$$$$$$$$$$$$$$$$..."},
		{"a pause with an idle connection", []phase{cheap, {seconds: 2, open: 1, idle: 1}, cheap}, "$$$...$$"},
		{"a pause with handshakes that were given up", []phase{cheap, {seconds: 2, open: 9, handshakes: 9}, cheap}, "$$$$$$$$"},
		{"a rate near the limit", []phase{rate(500), rate(700), rate(500)}, "..$$$$"},
		{"a full uplink, idle peers, and no queue", []phase{{seconds: 3, dialled: 1250, redirected: 830, wait: ms / 10, open: 24}}, "......"},
		{"a few downloads join at one host", []phase{cheap, like(3, func(p *phase) { p.open = 100 })}, "$$$$$..."},
		{"they join at all hosts", []phase{cheap, like(3, func(p *phase) { p.open, p.peerOpen = 100, 100 })}, "$$$$$$$$"},
		{"equal queues", []phase{like(3, func(p *phase) { p.wait, p.peerWait = 4*ms, 3*ms })}, "$$$$$$"},
		{"a host that is a little favoured for a while", []phase{like(2, func(p *phase) { p.dialled, p.redirected, p.peerRate = 9000, 2700, 6300 }), cheap}, "....$$"},
		{"uneven DNS", []phase{uneven}, "...."},
		{"a queue that the mean wait does not show yet", []phase{like(1, func(p *phase) { p.waiting, p.peerRate, p.redirected = 4, 0, 3300 })}, ".."},
		{"DNS becomes uneven, in surges", []phase{cheap, uneven, {seconds: 4}, uneven}, "$$$$$............."},
		{"a slower host", []phase{cheap, like(3, func(p *phase) { p.wait = ms })}, "$$$$$..."},
		{"a host that stalls its clients", []phase{cheap, {seconds: 1, dialled: 50, open: 16, waiting: 16}, cheap}, "$$$..."},
		{"a host that has recovered", []phase{uneven, like(11, func(*phase) {})}, ".......................$$$"},
		{"chance after a recovery", []phase{uneven, like(11, func(p *phase) { p.waiting, p.peerWait = 3, 0 })}, ".......................$$$"},
		{"long requests", []phase{like(1, func(p *phase) { p.wait, p.peerWait = 20*ms, 20*ms })}, ".."},
		{"distant clients", []phase{like(1, func(p *phase) { p.open, p.peerOpen = 200, 200 })}, "$$"},
		{"connections of 80 ms", []phase{like(1, func(p *phase) { p.open, p.peerOpen = 400, 400 })}, ".."},
		{"a slower host that redirects few", []phase{like(2, func(p *phase) { p.wait, p.redirected = ms/4, 500 })}, "...."},
		{"downloads", []phase{like(1, func(p *phase) { p.open = 5000 })}, ".."},
		{"downloads, of which it keeps few", []phase{like(1, func(p *phase) { p.open, p.redirected = 50, 4950 })}, ".."},
		{"idle connections join", []phase{cheap, like(1, func(p *phase) { p.open, p.idle = 66, 50 })}, "$$$."},
	} {
		require.Equal(t, tt.want, listPrices(tt.phases...), tt.name)
	}
}
