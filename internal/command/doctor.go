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
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/loadinfo"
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

// tried adds the result of a check, from its error.
func (f *findings) tried(what string, err error) {
	if err == nil {
		f.add(what, "", "ok", "")
		return
	}
	f.add(what, "", "bad", inWords(err.Error()))
}

// bad counts the failed checks.
func (f *findings) bad() (n int) {
	for i := range f.list {
		if f.list[i].Level == "bad" {
			n++
		}
	}
	return n
}

const (
	// doctorTime limits how long the hosts examine themselves and each other.
	doctorTime = 9 * time.Second
	// clockLeast is the smallest difference of clocks that is reported. Larger ones confuse people, and
	// hosts that restart.
	clockLeast = time.Second
	// leastMTU is assumed for a path if full-size packets are lost on it without an ICMP error.
	leastMTU = 1280
)

// askDoctor makes a host examine itself and its paths to these others.
var askDoctor = question[[]string, []finding]{path: "/doctor", patience: doctorTime, answer: (*router).examine}

var askClock = question[struct{}, time.Time]{path: "/clock", answer: func(*router, context.Context, struct{}) (time.Time, error) {
	return time.Now(), nil
}}

// doctor makes all hosts examine themselves and each other, and compares a name in DNS with them.
func (r *router) doctor(ctx context.Context, name string) []finding {
	members := r.node.Status().Members
	var ids []string
	for i := range members {
		if m := &members[i]; m.State != loadinfo.Down || m.Reported != loadinfo.Draining { // otherwise it was stopped on purpose
			ids = append(ids, m.ID)
		}
	}
	list := []finding{}
	replies := askDoctor.putAll(ctx, r, ids)
	for _, host := range sortedKeys(replies) {
		if reply := replies[host]; reply.err == nil {
			list = append(list, reply.answer...)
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
		f.tried(what, err)
		return f.list
	}
	var hosts []namedHost
	placements := askPlacement.putAll(ctx, r, struct{}{})
	for _, m := range members {
		hosts = append(hosts, namedHost{m, placements[m.ID].answer})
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
	var trying sync.WaitGroup
	s := r.node.Status()
	examineHost(f, &s)
	examineExclusions(f, &s)
	f.add("keys and IDs", "", "bad", r.refusal())
	outsiders := r.node.Table().Outsiders(time.Now())
	examineOutsiders(f, outsiders)
	for _, id := range hosts {
		if id == r.id {
			continue
		}
		state := loadinfo.Down.String()
		if i := slices.IndexFunc(s.Members, func(m loadinfo.Member) bool { return m.ID == id }); i >= 0 {
			state = stateOf(&s.Members[i], &s)
			if o := slices.IndexFunc(outsiders, func(o loadinfo.Outsider) bool { return o.Addr == s.Members[i].Node.Addr() }); o >= 0 {
				f.add("reports", id, "bad", fmt.Sprintf("%s ignores %s, which was a member and has not left: %s", r.id, id, inWords(outsiders[o].Why.Error())))
				continue
			}
		}
		if state == "missing" || state == "dead" {
			f.add("reports", id, "bad", fmt.Sprintf("%s does not answer %s at all: it is switched off, or cut off from the network; %s", id, r.id, forgetHint(id)))
			continue
		}
		trying.Go(func() { r.examinePeer(ctx, f, id, state == "down" || state == "stale", &s) })
	}
	trying.Wait()
	text, err := r.health(&s)
	switch {
	case err != nil:
		text = err.Error()
	case text == alone && len(outsiders) > 0: // the port is open, and their note says what to do
		text = ""
	case text == alone:
		f.add("other hosts", "", "note", "this host receives no reports from others: if there are others, "+r.cureOfSolitude(&s))
		text = ""
	case !strings.Contains(text, notWell) && len(s.SyncFailed) == 0:
		text = ""
	default:
		text = strings.Join(strings.Split(text, "\n")[1:], "; ") // the first line is only the state
	}
	f.add("health", "", "bad", text)
	return f.list, nil
}

// noBroadcasts is the advice for hosts that rely on broadcasts, and are not heard.
const noBroadcasts = "list all hosts in peers, since broadcasts do not leave a network, and most clouds do not carry them"

// broadcasts reports whether this host sends its reports to a broadcast address.
func broadcasts(s *node.Status) bool {
	_, ok := (&placement{Has: network.Prefixes(), Targets: s.Targets}).broadcast()
	return ok
}

// cureOfSolitude says why a host may hear nobody. The others probably have a configuration like its own.
func (r *router) cureOfSolitude(s *node.Status) string {
	open := fmt.Sprintf("open UDP port %d between them", r.opened.reportPort())
	if broadcasts(s) {
		return noBroadcasts + "; or " + open
	}
	if len(s.Targets) == 0 {
		return fmt.Sprintf("see that peers names a running one, and open UDP and TCP port %d between them", r.opened.reportPort())
	}
	return fmt.Sprintf("see that their peers include %v, and %s", r.opened.Addr, open)
}

// examinePeer checks the ways to and from another host. It is silent if its reports do not arrive.
func (r *router) examinePeer(ctx context.Context, f *findings, id string, silent bool, s *node.Status) {
	var placed sync.WaitGroup
	var theirs placement // empty if it does not answer, which examineClock reports
	placed.Go(func() { theirs, _ = askPlacement.put(ctx, r, id, struct{}{}) })
	running := r.examineClock(ctx, f, id)
	placed.Wait()
	text := ""
	if silent {
		text = fmt.Sprintf("%s receives no reports from %s: %s", r.id, id, r.cureOfSilence(id, &theirs))
	} else {
		r.examinePaths(f, id, &theirs, s)
	}
	if running {
		f.add("reports", id, "bad", text)
	}
}

// cureOfSilence says why the reports of a host do not arrive.
func (r *router) cureOfSilence(id string, theirs *placement) string {
	open := fmt.Sprintf("open UDP port %d from %s to %s", r.opened.reportPort(), id, r.id)
	if len(theirs.Targets) == 0 || slices.Contains(theirs.Targets, r.opened.Addr) {
		return open
	}
	if to, ok := theirs.broadcast(); ok {
		return fmt.Sprintf("it sends them to %v: %s; or %s", to, noBroadcasts, open)
	}
	return fmt.Sprintf("it sends none there: add %v to peers on %s", r.opened.Addr, id)
}

// refusal says whose reports are being refused and why, or "" if none are.
func (r *router) refusal() (text string) {
	if !r.refusing.Load() {
		return ""
	}
	text = "this host refuses reports, since the sender has another cluster name or key, or the ID of another host: the log names it"
	for _, e := range r.diary.since(time.Time{}) {
		if e.Event == eventRefused {
			text = e.Text
		}
	}
	return text
}

// refused counts reports of listed peers with another cluster name, key or version, and those with an ID
// that is in use.
func refused(s *loadinfo.Stats) uint64 {
	return s.OtherCluster + s.UnknownKey + s.BadTag + s.BadVersion + s.Conflicts
}

// examineOutsiders notes the hosts that this one ignores. They are no fault, but may have been meant to join.
func examineOutsiders(f *findings, outsiders []loadinfo.Outsider) {
	var unlisted, foreign []netip.Addr
	for _, o := range outsiders {
		if errors.Is(o.Why, loadinfo.ErrUnlisted) {
			unlisted = append(unlisted, o.Addr)
		} else {
			foreign = append(foreign, o.Addr)
		}
	}
	if len(unlisted) > 0 {
		f.add("unlisted hosts", "", "note", fmt.Sprintf("this host ignores %v: %s", unlisted, inWords(loadinfo.ErrUnlisted.Error())))
	}
	if len(foreign) > 0 {
		f.add("foreign hosts", "", "note", fmt.Sprintf("this host ignores %v, with another cluster name, key or release: if they belong to this cluster, give all hosts the same", foreign))
	}
}

// eventRefused is the event of a refused report in the log.
const eventRefused = "report-refused"

// examineClock asks another host for its time, which also tests the control channel. It returns false if
// no router is running there.
func (r *router) examineClock(ctx context.Context, f *findings, id string) bool {
	asked := time.Now()
	theirs, err := askClock.put(ctx, r, id, struct{}{})
	took := time.Since(asked)
	if errors.Is(err, errNone) {
		f.add("control channel", id, "bad", err.Error())
		return false
	}
	if err != nil {
		cure := fmt.Sprintf("open TCP port %d and UDP port %d between them, and give both the same key: %v", r.opened.tunnelPort(), r.opened.reportPort(), err)
		if r.refusing.Load() {
			cure = "fix keys and IDs first"
		}
		f.add("control channel", id, "bad", fmt.Sprintf("%s does not answer %s: %s", id, r.id, cure))
		return true
	}
	f.add("control channel", id, "ok", "")
	text := ""
	if ahead := clockAhead(asked, took, theirs); ahead != 0 {
		text = fmt.Sprintf("the clock of %s is %v ahead of the clock of %s: synchronize both with a time server", id, ahead.Round(time.Second/10), r.id)
	}
	f.add("clocks", id, "bad", text)
	return true
}

// clockAhead returns how far a clock is ahead of this host's, or 0 if the difference may be harmless.
func clockAhead(asked time.Time, took time.Duration, theirs time.Time) time.Duration {
	ahead := theirs.Sub(asked.Add(took / 2))
	if ahead.Abs() <= clockLeast+took/2 {
		return 0
	}
	return ahead
}

// examinePaths adds the results of the probes, which take the same paths as clients' packets.
func (r *router) examinePaths(f *findings, id string, theirs *placement, s *node.Status) {
	back, broken := "", ""
	for _, p := range s.Paths[id] {
		at := p.Frontend.Addr()
		floats := slices.Contains(s.Floating, at) || slices.Contains(theirs.Lists, at) && !theirs.has(at) // see examineHost
		if !p.OK && !floats {
			broken = fmt.Sprintf("%s hands no connections of %s to %s: %s", r.id, p.Service, id, p.Why)
		}
		if p.Mode == dpr.TunnelSymmetric && r.opened.Path != dpr.TunnelSymmetric {
			back = fmt.Sprintf("the network drops answers that %s sends from addresses of %s, so they go back through that host: "+
				"allow them in the source filter (the provider's source check, a switch's IP source guard)", id, r.id)
		}
	}
	if broken != "" && r.refusing.Load() {
		return // the peer may not know this host
	}
	f.add("paths", id, "bad", broken)
	if broken != "" {
		return
	}
	f.add("source filters", id, "note", back)
	narrow := ""
	if mtu := s.MTU[id]; mtu > 0 && mtu <= leastMTU {
		narrow = fmt.Sprintf("full-size packets are lost between %s and %s, so packets are limited to %d bytes: let ICMP pass, or give all interfaces the MTU of the path", r.id, id, mtu)
	}
	f.add("full-size packets", id, "note", narrow)
}

// serveDoctor answers with the findings of all hosts.
func (r *router) serveDoctor(w http.ResponseWriter, req *http.Request) {
	name := req.URL.Query().Get("name")
	if name == "" && r.opened.dns != nil {
		name = r.opened.dns.Name
	}
	answer(w, r.doctor(req.Context(), name))
}
