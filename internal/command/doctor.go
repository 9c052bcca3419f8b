package command

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/network"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/status"
)

// A finding is the result of a check on a host, or between two hosts.
type finding struct {
	Host  string `json:"host"` // the one that checked
	Peer  string `json:"peer,omitempty"`
	What  string `json:"what"`
	Level string `json:"level"`          // ok, note (it works, but could be better), or bad
	Text  string `json:"text,omitempty"` // what is wrong, and how to fix it
}

// findings are the results of one host.
type findings struct {
	mu   sync.Mutex
	host string
	list []finding
}

// add adds the result of a check with a peer, "" for none. An empty text means success.
func (f *findings) add(what, peer, level, text string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if text == "" {
		level = "ok"
	}
	f.list = append(f.list, finding{f.host, peer, what, level, text})
}

// addResult adds the result of a check, from its error.
func (f *findings) addResult(what string, err error) {
	if err == nil {
		f.add(what, "", "ok", "")
		return
	}
	f.add(what, "", "bad", stripPackageNames(err.Error()))
}

// countBad counts the failed checks.
func (f *findings) countBad() (n int) {
	for i := range f.list {
		if f.list[i].Level == "bad" {
			n++
		}
	}
	return n
}

const (
	// doctorTimeout limits how long the hosts examine themselves and each other.
	doctorTimeout = 9 * time.Second
	// maxClockSkew is the smallest difference of clocks that is reported. Larger ones confuse people, and
	// hosts that restart.
	maxClockSkew = time.Second
)

// doctorRPC makes a host examine itself and its paths to these others.
var doctorRPC = rpc[[]string, []finding]{path: "/doctor", timeout: doctorTimeout, respond: (*router).examine}

var clockRPC = rpc[struct{}, time.Time]{path: "/clock", respond: func(*router, context.Context, struct{}) (time.Time, error) {
	return time.Now(), nil
}}

// doctor makes all hosts examine themselves and each other, and compares a name in DNS with them.
func (r *router) doctor(ctx context.Context, name string) []finding {
	members := r.node.Control().Status().Members
	var ids []string
	for i := range members {
		if m := &members[i]; m.State != loadinfo.Down || !m.Final { // otherwise it was stopped on purpose
			ids = append(ids, m.ID)
		}
	}
	list := []finding{}
	results := doctorRPC.callAll(ctx, r, ids)
	for _, host := range sortedKeys(results) {
		if reply := results[host]; reply.err == nil {
			list = append(list, reply.response...)
		} else {
			list = append(list, finding{r.id, host, "control channel", "bad", reply.err.Error()})
		}
	}
	if name != "" {
		list = append(list, r.examineName(ctx, name, members)...)
	}
	return list
}

// examineName compares a name in DNS with the hosts.
func (r *router) examineName(ctx context.Context, name string, members []loadinfo.Member) []finding {
	const what = "name in DNS"
	f := findings{host: r.id}
	found, err := net.DefaultResolver.LookupNetIP(ctx, "ip", name)
	if err != nil {
		f.addResult(what, err)
		return f.list
	}
	var hosts []namedHost
	addressings := addressingRPC.callAll(ctx, r, struct{}{})
	for _, m := range members {
		hosts = append(hosts, namedHost{m, addressings[m.ID].response})
	}
	faults, notes := compareName(name, found, hosts)
	if len(notes) > 0 {
		f.add(what, "", "note", strings.Join(notes, "; "))
	}
	if len(faults) > 0 || len(notes) == 0 {
		f.add(what, "", "bad", strings.Join(faults, "; "))
	}
	return f.list
}

// examine checks this host, and its paths to others.
func (r *router) examine(ctx context.Context, hosts []string) ([]finding, error) {
	f := &findings{host: r.id}
	var examining sync.WaitGroup
	s := r.node.Control().Status()
	examineHost(f, &s)
	examineExclusions(f, &s)
	f.add("keys and IDs", "", "bad", r.describeRefusal())
	outsiders := r.node.Table().Reports().IgnoredHosts(time.Now())
	examineOutsiders(f, outsiders)
	for _, id := range hosts {
		if id == r.id {
			continue
		}
		state := loadinfo.Down.String()
		if i := slices.IndexFunc(s.Members, func(m loadinfo.Member) bool { return m.ID == id }); i >= 0 {
			state = stateOf(&s.Members[i], &s)
			if o := slices.IndexFunc(outsiders, func(o loadinfo.IgnoredHost) bool { return o.Addr == s.Members[i].Node.Addr() }); o >= 0 {
				f.add("reports", id, "bad", fmt.Sprintf("%s ignores %s, which was a member and has not left: %s", r.id, id, stripPackageNames(outsiders[o].Reason.Error())))
				continue
			}
		}
		if state == stateUnreachable || state == stateDead {
			f.add("reports", id, "bad", fmt.Sprintf("%s is unreachable from %s: it is switched off, or cut off from the network; %s", id, r.id, forgetHint(id)))
			continue
		}
		examining.Go(func() { r.examinePeer(ctx, f, id, state == "down" || state == "stale", &s) })
	}
	examining.Wait()
	r.examineHealth(f, &s, len(outsiders) > 0)
	return f.list, nil
}

// examineHealth adds what /healthz says. Broken paths alone are left to examinePaths.
func (r *router) examineHealth(f *findings, s *status.Status, hasOutsiders bool) {
	health, err := r.checkHealth(s)
	fault := ""
	switch {
	case err != nil:
		fault = err.Error()
	case len(health.unhealthy) > 0 || len(s.SyncFailed) > 0:
		fault = strings.Join(health.problems(), "; ")
	case health.isAlone && !hasOutsiders: // with outsiders the port is open, and their note says what to do
		f.add("other hosts", "", "note", "this host receives no reports from others: if there are others, "+r.hintForNoPeers(s))
	}
	f.add("health", "", "bad", fault)
}

// broadcastHint is the advice for hosts that rely on broadcasts, and whose reports do not arrive.
const broadcastHint = "list all hosts in peers, since broadcasts do not leave a network, and most clouds do not carry them"

// usesBroadcast reports whether this host sends its reports to a broadcast address.
func usesBroadcast(s *status.Status) bool {
	_, ok := (&addressing{Has: network.Prefixes(), Targets: s.Targets}).broadcast()
	return ok
}

// firewallHint names all ports at once, since a firewall that closes one probably closes the others.
func (r *router) firewallHint() string {
	return "open " + r.initial.describePorts() + ", in the firewalls between the hosts"
}

// hintForNoPeers says why a host may receive no reports. The others probably have a configuration like its own.
func (r *router) hintForNoPeers(s *status.Status) string {
	open := r.firewallHint()
	if usesBroadcast(s) {
		return open + "; or " + broadcastHint
	}
	if len(s.Targets) == 0 {
		return open + "; and see that peers names a running one"
	}
	return fmt.Sprintf("%s; and see that their peers include %v", open, r.initial.Addr)
}

// examinePeer checks the paths to and from another host. silent means that its reports do not arrive.
func (r *router) examinePeer(ctx context.Context, f *findings, id string, silent bool, s *status.Status) {
	var calling sync.WaitGroup
	var theirs addressing // empty if it does not respond, which examineClock reports
	calling.Go(func() { theirs, _ = addressingRPC.call(ctx, r, id, struct{}{}) })
	running := r.examineClock(ctx, f, id)
	calling.Wait()
	text := ""
	if silent {
		text = fmt.Sprintf("%s receives no reports from %s: %s", r.id, id, r.hintForNoReports(id, &theirs))
	} else {
		r.examinePaths(f, id, &theirs, s)
	}
	if running {
		f.add("reports", id, "bad", text)
	}
}

// hintForNoReports says why the reports of a host do not arrive.
func (r *router) hintForNoReports(id string, theirs *addressing) string {
	open := r.firewallHint()
	if len(theirs.Targets) == 0 || slices.Contains(theirs.Targets, r.initial.Addr) {
		return open
	}
	if to, ok := theirs.broadcast(); ok {
		return fmt.Sprintf("it sends them to %v: %s; or %s", to, broadcastHint, open)
	}
	return fmt.Sprintf("it sends none there: add %v to peers on %s", r.initial.Addr, id)
}

// describeRefusal says whose reports are being refused and why, or "" if none are.
func (r *router) describeRefusal() (text string) {
	if !r.refusing.Load() {
		return ""
	}
	text = "this host refuses reports, since the sender has another cluster name or key, or the ID of another host: the log names it"
	for _, e := range r.eventLog.since(time.Time{}) {
		if e.Event == eventRefused {
			text = e.Text
		}
	}
	return text
}

// countRefused counts reports of listed peers with another cluster name, key or version, and those with an ID
// that is in use.
func countRefused(s *loadinfo.Stats) uint64 {
	return s.OtherCluster + s.UnknownKey + s.BadTag + s.BadVersion + s.Conflicts
}

// examineOutsiders notes the hosts that this one ignores. They are no fault, but may have been meant to join.
func examineOutsiders(f *findings, outsiders []loadinfo.IgnoredHost) {
	var foreign []netip.Addr
	for _, o := range outsiders {
		foreign = append(foreign, o.Addr)
	}
	if len(foreign) > 0 {
		f.add("foreign hosts", "", "note", fmt.Sprintf("this host ignores %v, with another cluster name, key or release: if they belong to this cluster, give all hosts the same", foreign))
	}
}

// eventRefused is the event of a refused report in the log.
const eventRefused = "report-refused"

// examineClock gets another host's time, which also tests the control channel. It returns false if
// no router is running there.
func (r *router) examineClock(ctx context.Context, f *findings, id string) bool {
	sent := time.Now()
	theirs, err := clockRPC.call(ctx, r, id, struct{}{})
	took := time.Since(sent)
	if errors.Is(err, errNoRouter) {
		f.add("control channel", id, "bad", err.Error())
		return false
	}
	if err != nil {
		hint := fmt.Sprintf("%s, and give both the same key: %v", r.firewallHint(), err)
		if r.refusing.Load() {
			hint = "fix keys and IDs first"
		}
		f.add("control channel", id, "bad", fmt.Sprintf("%s does not respond to %s: %s", id, r.id, hint))
		return true
	}
	f.add("control channel", id, "ok", "")
	text := ""
	if ahead := clockAhead(sent, took, theirs); ahead != 0 {
		text = fmt.Sprintf("the clock of %s is %v ahead of the clock of %s: synchronize both with a time server", id, ahead.Round(time.Second/10), r.id)
	}
	f.add("clocks", id, "bad", text)
	return true
}

// clockAhead returns how far a clock is ahead of this host's, or 0 if the difference may be harmless.
func clockAhead(sent time.Time, took time.Duration, theirs time.Time) time.Duration {
	ahead := theirs.Sub(sent.Add(took / 2))
	if ahead.Abs() <= maxClockSkew+took/2 {
		return 0
	}
	return ahead
}

// examinePaths adds the results of the probes, which take the same paths as clients' packets.
func (r *router) examinePaths(f *findings, id string, theirs *addressing, s *status.Status) {
	filtered, broken := "", ""
	for _, p := range s.Paths[id] {
		at := p.Frontend.Addr()
		floats := slices.Contains(s.Floating, at) || slices.Contains(theirs.Lists, at) && !theirs.has(at) // see examineHost
		if !p.OK && !floats {
			broken = fmt.Sprintf("%s redirects no connections of %s to %s: %s", r.id, p.Service, id, p.Why)
		}
		if p.Mode == dpr.TunnelAndBack && r.initial.ForwardingMode != dpr.TunnelAndBack {
			filtered = fmt.Sprintf("the network drops replies that %s sends from addresses of %s, so they go back through that host: "+
				"allow them in the source filter (the provider's source check, a switch's IP source guard)", id, r.id)
		}
	}
	if broken != "" && r.refusing.Load() {
		return // the peer may not know this host
	}
	if broken != "" {
		f.add("paths", id, "bad", broken)
		return
	}
	f.add("paths", id, "note", r.describeClosedTunnel(id, s))
	f.add("source filters", id, "note", filtered)
	narrow := ""
	if slices.ContainsFunc(s.Paths[id], func(p status.Path) bool { return p.Narrow }) {
		narrow = fmt.Sprintf("full-size packets are lost between %s and %s, so packets are limited to %d bytes: widen the path, or give all interfaces its MTU", r.id, id, s.MTU[id])
	}
	f.add("full-size packets", id, "note", narrow)
}

// describeClosedTunnel says that a peer is reached in L2 mode alone, or returns "". The probes of a new peer may
// still be under way.
func (r *router) describeClosedTunnel(id string, s *status.Status) string {
	isProbed := slices.ContainsFunc(s.Members, func(m loadinfo.Member) bool { return m.ID == id && m.OnTimeFor > maxProbeDelay })
	if !isProbed || !slices.ContainsFunc(s.Paths[id], func(p status.Path) bool { return p.NoTunnel }) {
		return ""
	}
	return fmt.Sprintf("%s reaches %s by link, but not by tunnel, so load notices are lost and there is no mode to fall back on: open UDP port %d between them",
		r.id, id, r.initial.tunnelPort())
}

// serveDoctor responds with the findings of all hosts.
func (r *router) serveDoctor(w http.ResponseWriter, req *http.Request) {
	name := req.URL.Query().Get("name")
	if name == "" && r.initial.dns != nil {
		name = r.initial.dns.Name
	}
	writeJSON(w, r.doctor(req.Context(), name))
}
