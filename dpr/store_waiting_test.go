package dpr_test

import (
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// A slowKernel is a Steering and an Offload, one of whose methods waits whenever it is called for the flow of client.
type slowKernel struct {
	*fakeSteering
	mu sync.Mutex // guards the fakeOffload
	*fakeOffload

	method          string
	entered, resume chan struct{}
}

// call waits if it has to, and locks the kernel.
func (k *slowKernel) call(method string, f dpr.FlowKey) (unlock func()) {
	if method == k.method && f.Client == client {
		k.entered <- struct{}{}
		<-k.resume
	}
	k.mu.Lock()
	return k.mu.Unlock
}

func (k *slowKernel) Claim(f control.Claim) bool {
	defer k.call("Claim", f.FlowKey)()
	return k.fakeSteering.Claim(f)
}

func (k *slowKernel) Update(f control.Claim) {
	defer k.call("Update", f.FlowKey)()
	k.fakeSteering.Update(f)
}

func (k *slowKernel) HasConnection(f dpr.FlowKey, _ bool) bool {
	defer k.call("HasConnection", f)()
	return false
}

func (k *slowKernel) ShouldHold(f dpr.FlowKey, _ bool) bool {
	defer k.call("ShouldHold", f)()
	return false
}

func (k *slowKernel) Install(f, former *control.OffloadedFlow) (known, ok bool) {
	defer k.call("Install", f.FlowKey)()
	return k.fakeOffload.Install(f, former)
}

func (k *slowKernel) Find(f *control.OffloadedFlow) bool {
	defer k.call("Find", f.FlowKey)()
	return k.fakeOffload.Find(f)
}

func (k *slowKernel) SetRelayed(f *control.OffloadedFlow) {
	defer k.call("SetRelayed", f.FlowKey)()
	k.fakeOffload.SetRelayed(f)
}

// newSlowFixture returns a fixture that redirects to h2. Its kernel is not slow until the test names a method.
func newSlowFixture(t *testing.T, isOffload bool) (*fixture, *slowKernel) {
	k := &slowKernel{fakeSteering: new(fakeSteering), fakeOffload: newFakeOffload(), entered: make(chan struct{}, 16), resume: make(chan struct{})}
	cfg := dpr.Config{Control: control.Config{Steering: k}}
	if isOffload {
		cfg = dpr.Config{Control: control.Config{Offload: k}}
	}
	x := newFixture(t, cfg)
	require.NoError(t, x.Control().SetPeers(natPeers()))
	return x, k
}

// start runs f on a goroutine of its own, and returns a channel that is closed when f has returned.
func start(f func()) <-chan struct{} {
	done := make(chan struct{})
	go func() {
		defer close(done)
		f()
	}()
	return done
}

func requireSignal(t *testing.T, c <-chan struct{}, what string) {
	t.Helper()
	select {
	case <-c:
	case <-time.After(5 * time.Minute):
		require.FailNow(t, "timed out", what)
	}
}

// While the kernel keeps one flow waiting, everything else goes on.
func TestASlowKernelDelaysOnlyItsFlow(t *testing.T) {
	own, redirected := tcp(syn, 0, 0), dprtest.TCP(client, netip.AddrPortFrom(h2Addrs[0], 80), dprtest.Options{Flags: syn})
	for name, tt := range map[string]struct {
		method       string
		isOffload    bool
		before, slow []byte
		mode         dpr.ForwardingMode
	}{
		"the claim of a SYN":             {method: "Claim", slow: own},
		"the claim of a datagram":        {method: "Claim", slow: dprtest.UDP(client, dns, dprtest.Options{})},
		"the claim of a redirected SYN":  {method: "Claim", slow: redirected},
		"the socket of a SYN":            {method: "HasConnection", slow: own},
		"the socket of a redirected SYN": {method: "HasConnection", slow: redirected},
		"a new way back":                 {method: "Update", before: redirected, slow: redirected, mode: dpr.Relayed},
		"the hold of a stray":            {method: "ShouldHold", slow: tcp(ack, 1, 0)},
		"installing":                     {method: "Install", isOffload: true, slow: own},
		"finding":                        {method: "Find", isOffload: true, slow: own},
		"relaying":                       {method: "SetRelayed", isOffload: true, before: own, slow: own},
	} {
		t.Run(name, func(t *testing.T) {
			x, kernel := newSlowFixture(t, tt.isOffload)
			if tt.before != nil {
				x.fromNetwork(tt.before)
			}
			kernel.method = tt.method
			slow := []dpr.Packet{packet(tt.slow)}
			slow[0].FromMode = tt.mode
			slowIsDone := start(func() { x.Process(slow, x.now) })
			requireSignal(t, kernel.entered, "the kernel was not called")

			const others = 200 // so that each shard gets some
			var decided uint64
			requireSignal(t, start(func() {
				before := x.Stats().Services["web"].RedirectedOut
				for port := range others {
					x.Process([]dpr.Packet{packet(tcpFrom(clientPort(1+port), syn, 0, 0))}, x.now)
				}
				x.TakeDeferred(dpr.NewPackets(1, 2048), x.now)
				x.Tick(x.now)
				decided = x.Stats().Services["web"].RedirectedOut - before
			}), "other flows, Tick or Stats wait for the kernel")
			require.EqualValues(t, others, decided)

			close(kernel.resume)
			requireSignal(t, slowIsDone, "the slow flow does not go on")
			require.NotEqual(t, dpr.Drop, slow[0].Verdict)
		})
	}
}

// A flow is decided once, even if another copy of its SYN comes while the kernel is asked about the first.
func TestACopyWaitsForItsFlow(t *testing.T) {
	x, kernel := newSlowFixture(t, false)
	kernel.method = "Claim"
	first, second := []dpr.Packet{packet(tcp(syn, 0, 0))}, []dpr.Packet{packet(tcp(syn, 0, 0))}
	firstIsDone := start(func() { x.Process(first, x.now) })
	requireSignal(t, kernel.entered, "the kernel was not called")
	x.choose("h3")
	secondIsDone := start(func() { x.Process(second, x.now) })
	select {
	case <-kernel.entered:
		require.FailNow(t, "the flow is claimed twice")
	case <-secondIsDone:
		require.FailNow(t, "the copy has left before its flow was claimed")
	case <-time.After(100 * time.Millisecond):
	}
	close(kernel.resume)
	requireSignal(t, firstIsDone, "the first SYN does not go on")
	requireSignal(t, secondIsDone, "the copy does not go on")
	x.requireForward(first[0], "h2")
	x.requireForward(second[0], "h2")
	require.Equal(t, 1, x.Stats().Flows[flowstate.Embryonic])
}
