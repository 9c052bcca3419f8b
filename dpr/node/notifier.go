package node

import (
	"math"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/eligibility"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/lb"
)

// A notifier carries load notices as control messages of the tunnel, so they need no port of their own. It has
// no goroutine: the datapath calls it when this host's load changes, the tunnel when a watch comes, and a
// picker when it needs the counts of peers.
type notifier struct {
	*loadinfo.Notices
	engine        dpr.Control
	tunnel        Tunnel
	onCountChange func(func())

	names atomic.Pointer[map[dpr.PeerID]string]
	retry *time.Timer   // for a call of Notify that came too early
	out   []gue.Control // the Notices send under their lock
}

func (n *router) newNotifier() (_ *notifier, err error) {
	t := &notifier{engine: n.engine.Control(), tunnel: n.host.Tunnel, onCountChange: n.host.Datapath.OnCountChange}
	t.Notices, err = loadinfo.NewNotices(loadinfo.NoticesConfig{
		ID: n.cfg.ID, Incarnation: n.incarnation, Keys: n.cfg.keyring, Send: t.send, Poll: t.tunnel.PollControl, ArmNotify: t.armNotify,
	})
	if err != nil {
		return nil, err
	}
	t.retry = time.AfterFunc(math.MaxInt64, t.notify)
	t.retry.Stop()
	t.setPeers(nil)
	t.tunnel.HandleControl(t.receive)
	return t, nil
}

func (t *notifier) setPeers(peers []dpr.Peer) {
	names := make(map[dpr.PeerID]string, len(peers))
	for i := range peers {
		names[peers[i].ID] = peers[i].Name
	}
	t.names.Store(&names)
}

func (t *notifier) setServices(services []Service) {
	conns := make(map[string]lb.Gauge, len(services))
	for i := range services {
		conns[services[i].Name] = t.engine.ServingGauge(services[i].Name)
	}
	t.SetServices(conns)
}

// attach connects a snapshot to the latest counts, except for hosts whose counts must not attract connections.
func (t *notifier) attach(service string, snap *lb.Snapshot, verdicts []eligibility.Verdict) {
	redirected := 0
	for i := range snap.Hosts {
		redirected += t.engine.OpenFlows(snap.Hosts[i].ID, service)
	}
	t.Attach(service, snap, redirected)
	for i := range verdicts {
		if verdicts[i].MinConns > 0 {
			snap.Hosts[i].Notice = nil
		}
	}
}

func (t *notifier) send(list []loadinfo.Message) {
	t.out = t.out[:0]
	for _, m := range list {
		if peer := t.engine.PeerID(m.To); peer != 0 {
			t.out = append(t.out, gue.Control{Peer: peer, Data: m.Data, Deferrable: m.Deferrable})
		}
	}
	t.tunnel.WriteControl(t.out)
}

func (t *notifier) receive(from dpr.PeerID, data []byte) {
	if t.Receive((*t.names.Load())[from], data) {
		t.notify()
	}
}

func (t *notifier) armNotify(on bool) {
	if !on {
		t.onCountChange(nil)
		return
	}
	t.onCountChange(t.notify)
	t.engine.RefreshCounts(time.Now())
}

func (t *notifier) notify() {
	if wait := t.Notify(); wait > 0 {
		t.retry.Reset(wait)
	}
}

// stop cancels all future callbacks.
func (t *notifier) stop() {
	t.onCountChange(nil)
	t.retry.Stop()
}
