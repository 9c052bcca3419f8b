package browser

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/eligibility"
)

// While the router does not respond, the figures are marked as old, and nothing can be changed, not even by a question
// that was already open.
func testStoppedCluster(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	tab.askToDrain("h3")
	tab.override("/api/cluster", hangUp) // a change would still arrive
	tab.awaitText("#notices", "These figures are old")
	tab.awaitText("#headline", "does not respond")
	require.NotEqual(t, "now", tab.text("#moment"))
	require.False(t, value[bool](tab, "!!"+fmt.Sprintf(usableButton, "Drain…")))
	value[any](tab, "document.querySelector('#sure .strong').click(); null")
	tab.click("Cancel")

	tab.override("/api/cluster", nil)
	tab.awaitText("#moment", "now")
	tab.wait("!document.querySelector('#notices').innerText")
	require.Empty(t, tab.requestedChanges())
}

// Figures grow old also while no request fails, since one hangs or the computer sleeps.
func testHangingRequest(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	value[any](tab, "AbortSignal.timeout = () => (window.waiting ??= new AbortController()).signal; null")
	tab.awaitRedraw()
	tab.override("/api/", hang)
	polls := tab.countPolls()
	tab.wait("(now => Date.now = () => now + 60000)(Date.now()) && document.querySelector('#notices').innerText.includes('are old')")
	tab.outwaitPolls()
	tab.outwaitPolls()
	require.LessOrEqual(t, tab.countPolls(), polls+2, "requests do not pile up")

	tab.wait("window.waiting?.abort(), window.waiting = null, document.querySelector('#headline').innerText.includes('does not respond')")
	tab.override("/api/", nil)
	value[any](tab, "AbortSignal.timeout = () => undefined; window.waiting?.abort(); null")
	tab.awaitText("#moment", "now")
}

// The events are marked as old on their own, while the figures are current.
func testFailingEvents(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	tab.override("/api/events", refuse(http.StatusInternalServerError, "it is broken"))
	tab.awaitText("#events", "it is broken")
	tab.awaitText("#events", "These events are old")
	tab.awaitText("#headline", "4 hosts up")
}

// Without a new history the last one stays, marked as old, and hosts can be drained. That also works without any.
func testFailingHistory(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	tab.override("/api/history", refuse(http.StatusInternalServerError, "it is broken"))
	tab.awaitText("#notices", "The plots and bars are old")
	require.Contains(t, tab.text("#since"), "until")
	require.Equal(t, "30", tab.text("#rows .served b"))
	tab.askToDrain("h3")
	tab.click("Drain h3")
	tab.awaitText("#headline", "1 drained")

	tab.do(chromedp.Reload())
	tab.awaitText("#notices", "it is broken")
	tab.askToDrain("h2")
	tab.click("Drain h2")
	tab.awaitText("#headline", "2 drained")
	tab.override("/api/history", nil)
	tab.wait("!document.querySelector('#notices').innerText")
}

// A host that reports, but is too busy to respond, can be drained and undrained.
func testBusyPeer(t *testing.T, b *browser) {
	tab := b.open(t, 1280, 860)
	tab.editHosts(func(h object) {
		if h["id"] == "h3" {
			h["error"], h["drain"] = "it has not responded in time", []string{}
		}
	})
	tab.loadDashboard()
	tab.askToDrain("h3")
	tab.click("Drain h3")
	tab.wait(fmt.Sprintf(usableButton, "Take connections again…"))

	tab.showConsole("hands", "Hosts", "h3", "Undrain", "Go on", "Yes, undrain h3")
	require.Equal(t, []string{"drain h3", "undrain h3"}, tab.requestedChanges())
}

// A restarted router has another secret, and no history. The page asks for the new link, and works with it.
func testRestartedRouter(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	tab.askToDrain("h3")
	tab.override("/api/", hangUp)
	tab.awaitText("#headline", "does not respond")
	value[any](tab, "sessionStorage.setItem('key', 'that-of-the-former-router'); null")
	tab.override("/api/", nil)
	tab.awaitText("#headline", "carom page")
	require.False(t, value[bool](tab, "document.querySelector('#sure').open"))

	tab.override("/api/history", tab.respond(object{"step_seconds": 2, "start": time.Now(), "hosts": object{}}))
	value[any](tab, "location.hash = 'key="+secret+"'; null")
	tab.wait("!location.hash && " + dashboardReady)
	tab.awaitText("#headline", "4 hosts up")
}

// The message about a wrong secret stays, whatever else fails. It also stays if only a change was refused.
func testWrongSecret(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	tab.override("/api/hosts/", otherSecret)
	tab.askToDrain("h3")
	tab.click("Drain h3")
	tab.awaitText("#notices", "carom page")
	tab.awaitRedraw()
	require.Contains(t, tab.text("#notices"), "carom page")

	tab.override("/api/", otherSecret)
	tab.awaitText("#headline", "carom page")
	tab.override("/api/", refuse(http.StatusInternalServerError, "it is broken"))
	tab.awaitRedraw()
	require.Contains(t, tab.text("#headline"), "carom page")
}

// The error of a drain stays in sight until it is dismissed, wherever the page is scrolled to.
func testFailedDrain(t *testing.T, b *browser) {
	const why = "h3 has made the change, but a restart of its router would undo it"
	tab := b.open(t, 360, 500)
	tab.loadDashboard()
	tab.override("/api/hosts/", refuse(http.StatusBadGateway, why))
	tab.askToDrain("h3")
	tab.click("Drain h3")
	tab.awaitText("body", why[2:])
	tab.awaitRedraw()
	require.Contains(t, tab.text("body"), why)
	require.True(t, value[bool](tab, "scrollTo(0, 600), document.querySelector('#notices').getBoundingClientRect().top >= 0"))
	tab.click("Dismiss")
	require.NotContains(t, tab.text("body"), why)
}

// A notice does not cover what the keyboard selects. A host's row stays in place when the user opens it, which it would
// not with a scroll-padding on the page.
func testScrollingUnderNotice(t *testing.T, b *browser) {
	tab := b.open(t, 360, 500)
	tab.override("/api/history", refuse(http.StatusInternalServerError, "it is broken"))
	tab.do(chromedp.Navigate(tab.url + "/#key=" + secret))
	tab.awaitText("#notices", "it is broken")
	const (
		names = "document.querySelectorAll('#rows .name')"
		top   = names + "[1].getBoundingClientRect().top"
		edge  = "document.querySelector('#notices').getBoundingClientRect().bottom"
	)
	value[any](tab, names+"[2].focus(); scrollBy(0, "+top+" - 10); null")
	require.Less(t, value[float64](tab, top), value[float64](tab, edge))
	tab.do(chromedp.KeyEvent(kb.Tab, chromedp.KeyModifiers(kb.ModifierShift)))
	require.Equal(t, "h2", value[string](tab, "document.activeElement.textContent"))
	require.GreaterOrEqual(t, value[float64](tab, top), value[float64](tab, edge))

	value[any](tab, "document.activeElement.blur(); scrollBy(0, "+top+" - "+edge+" - 10); null")
	before := value[float64](tab, top)
	tab.do(chromedp.MouseClickXY(30, before+5))
	tab.wait(fmt.Sprintf(usableButton, "Drain…"))
	require.InDelta(t, before, value[float64](tab, top), 1)
}

// Only reports of one event by several hosts are merged. A host's last word on a subject is always on top.
func testOrderOfEvents(t *testing.T, b *browser) {
	var list lines
	start := time.Now()
	for i, e := range []struct{ host, text, about string }{
		{"h1", "silent", "h4"}, {"h2", "silent", "h4"},
		{"h1", "back", "h4"}, {"h2", "back", "h4"}, {"h3", "back", "h4"},
		{"h3", "silent", "h4"}, {"h1", "silent", "h4"},
		{"h1", "drained", ""}, {"h2", "drained", ""}, {"h2", "undrained", ""}, {"h2", "drained", ""},
	} {
		list = append(list, object{"time": start.Add(time.Duration(i) * time.Second / 2), "level": "info", "host": e.host, "text": e.text, "about": e.about})
	}
	tab := b.open(t, 1280, 860)
	tab.override("/api/events", tab.respond(list))
	tab.loadDashboard()
	require.Equal(t,
		[]string{"h2 drained", "h2 undrained", "h2 drained", "h1 drained", "h3, h1 silent", "h1, h2, h3 back", "h1, h2 silent"},
		value[[]string](tab, "[...document.querySelectorAll('#events li')].map(e => e.children[1].textContent + ' ' + e.lastChild.textContent)"))
}

// Twelve seconds after a host has served its last connection, its bar is empty.
func testServedBar(t *testing.T, b *browser) {
	past := history(hosts, time.Now())
	served := past["hosts"].(object)["h1"].(object)["served"].([]int)
	clear(served[len(served)-6:])
	tab := b.open(t, 1280, 860)
	tab.override("/api/history", tab.respond(past))
	tab.loadDashboard()
	require.Equal(t, "0", tab.text("#rows .served b"))
	const shares = "[...document.querySelectorAll('#rows .served')].map(e => +e.style.getPropertyValue('--share'))"
	require.Zero(t, value[[]float64](tab, shares)[0])
	require.Positive(t, value[[]float64](tab, shares)[1])
	require.Equal(t, "in the last 10 s", tab.text("#since"))
}

// If the whole cluster has had no connection in ten seconds, the bars count for longer.
func testQuietSite(t *testing.T, b *browser) {
	past := history(hosts, time.Now())
	for _, h := range past["hosts"].(object) {
		for _, kind := range []string{"dialled", "served"} {
			counts := h.(object)[kind].([]int)
			clear(counts[len(counts)-15:])
		}
	}
	tab := b.open(t, 1280, 860)
	tab.override("/api/history", tab.respond(past))
	tab.loadDashboard()
	require.Equal(t, "in the last 60 s", tab.text("#since"))
	require.Equal(t, "96", tab.text("#rows .served b"))
}

// excludePeers makes h1 exclude all of its peers, for a reason, at one frontend or at all ("").
func (t *tab) excludePeers(reason, frontend string) {
	t.editHosts(func(h object) {
		if h["id"] != "h1" {
			return
		}
		for _, id := range hosts[1:] {
			x := object{"service": "web", "host": id, "frontend": frontend, "reason": reason, "why": reason}
			h["exclusions"] = append(h["exclusions"].([]object), x)
		}
	})
}

// The warning before a drain names an address that no peer serves, and so does the row afterwards.
func testLoneAddress(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	tab.excludePeers("no-counterpart", "2001:db8::1")
	tab.askToDrain("h1")
	tab.awaitText("#sure", "No other host can take the clients of web at 2001:db8::1,")
	tab.click("Drain h1")
	tab.awaitText("#rows .why", "Serves only the clients of web at 2001:db8::1 that dial it")
}

// Ejected peers get clients again when no other host can serve them, so they are no reason for a warning.
func testEjectedPeers(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	tab.askToDrain("h1")
	for _, reason := range []eligibility.Reason{
		eligibility.NoReplies, eligibility.TooQuick, eligibility.NoHandshake, eligibility.NoCompletion, eligibility.PathLossy,
	} {
		tab.excludePeers(string(reason), "")
		tab.awaitText("#rows", string(reason))
		require.Empty(t, tab.text("#sure-warning"), reason)
	}
}

// afterOtherTab drains h4, and then clicks on an element. The request blocks the page, so no poll can tell it of that drain.
const afterOtherTab = `(request => {
	request.open('POST', '/api/hosts/h4/drain', false)
	request.setRequestHeader('Carom-Secret', '` + secret + `')
	request.send()
})(new XMLHttpRequest()), (%s).click(), null`

// Both pages warn before the last host is drained, even if it has become the last one since their latest figures.
// Afterwards each host serves the clients that dial it, and the first one that is undrained gets them all.
func testLastHost(t *testing.T, b *browser) {
	const warning = "No other host can take the clients of web"
	tab := b.dashboard(t)
	tab.setDrained("h2", "h3")
	tab.askToDrain("h1")
	require.NotContains(t, tab.text("#sure"), warning)
	value[any](tab, fmt.Sprintf(afterOtherTab, "document.querySelector('#sure .strong')"))
	tab.awaitText("#sure", warning)
	require.Equal(t, []string{"drain h4"}, tab.requestedChanges())
	tab.click("Drain h1")
	tab.awaitText("#troubles", "All hosts of web are drained")
	require.Equal(t, 4, strings.Count(tab.text("#rows"), "Serves only the clients of web that dial it"))
	require.NotContains(t, tab.text("#rows"), "Gets nothing")
	tab.click("Take connections again…")
	assert.Contains(t, tab.text("#sure"), "it gets all clients")
	tab.setDrained("h1", "h2", "h3")
	tab.awaitText("#sure", "it gets its share")

	tab.do(chromedp.EmulateViewport(360, 740), chromedp.Navigate(tab.url+"/console/?input=hands"))
	tab.pressTiles("Hosts", "h1", "Undrain", "Yes, undrain h1", "Hosts", "h1", "Drain")
	value[any](tab, fmt.Sprintf(afterOtherTab, fmt.Sprintf(tileNamed, "'Yes, drain h1'")))
	tab.awaitText("#text", warning)
	require.Equal(t, "Drain h1 all the same?", tab.text("h1"))
	require.Empty(t, value[[]string](tab, clipped))
	tab.pressTile("Go on")
	tab.pressTile("Yes, drain h1")
	tab.awaitText("#text", "h1 was drained")
}

// A dead host's figures are marked as its last ones, and it cannot be drained. Both pages say who has taken it over.
func testDeadPeer(t *testing.T, b *browser) {
	tab := b.open(t, 1280, 860)
	tab.silence("h2")
	tab.editHosts(func(h object) {
		if h["id"] == "h2" {
			h["state"] = "dead"
		}
	})
	tab.loadDashboard()
	require.Regexp(t, `^h4 has taken over 198.18.1.2 at .*\.\s+h2 is dead\.$`, tab.text("#troubles"))
	tab.click("h2")
	require.Contains(t, tab.text("[data-state=dead] .more"), "from its last report")
	require.False(t, value[bool](tab, "!!"+fmt.Sprintf(usableButton, "Drain…")))

	tab.showConsole("hands", "Hosts")
	tab.pressTile("h2")
	require.NotContains(t, tab.tileNames(), "Drain")
	tab.pressTile("How it is")
	require.Regexp(t, "(?s)h4 has taken over 198.18.1.2.*from its last report", tab.text("#text"))
}

// New figures and events leave the focus, the scroll position and the selection where they are.
func testRedrawing(t *testing.T, b *browser) {
	tab := b.open(t, 360, 740)
	old := lines(events())
	tab.override("/api/events", tab.respond(old))
	tab.loadDashboard()
	tab.tabTo("h1")
	tab.do(chromedp.KeyEvent(kb.Enter), chromedp.KeyEvent(kb.Tab))
	value[any](tab, "document.activeElement.scrollLeft = 90; getSelection().selectAllChildren(document.querySelector('#events li p')); null")
	const state = "[document.activeElement.ariaLabel, document.activeElement.scrollLeft, getSelection()].join()"
	const want = "Services of h1,90,a report has another key (peer 198.18.1.77)"
	require.Equal(t, want, value[string](tab, state))

	tab.editHosts(func(h object) { web(h)["refused"] = 777 })
	tab.override("/api/events", tab.respond(append(old, object{"time": time.Now(), "host": "h1", "level": "info", "text": "news"})))
	tab.awaitText(".more", "777")
	tab.awaitText("#events", "news")
	require.Equal(t, want, value[string](tab, state))
}

// Details are current from the moment when they are opened.
func testClosedDetails(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	tab.editHosts(func(h object) {
		web(h)["max_connections"] = 555
		web(h)["queued"] = 777
	})
	tab.awaitRedraw()
	require.Regexp(t, `(?s)Limit\s+Queued.*555\s+777`, value[string](tab, "document.querySelector('.name').click(); document.querySelector('.more').innerText"))
}

// The slider stays at its moment while the history moves on.
func testSlider(t *testing.T, b *browser) {
	now := time.Now()
	tab := b.open(t, 1280, 860)
	tab.override("/api/history", tab.respond(history(hosts, now)))
	tab.loadDashboard()
	value[any](tab, "(e => { e.value = 100; e.dispatchEvent(new Event('input')) })(document.querySelector('#when')); null")
	moment := tab.text("#moment")
	figure := tab.text("#rows output")
	tab.override("/api/history", tab.respond(history(hosts, now.Add(time.Minute))))
	tab.wait("document.querySelector('#when').value === '70'")
	require.Equal(t, moment, tab.text("#moment"))
	require.Equal(t, figure, tab.text("#rows output"))
}

// An ID keeps its case, also at the start of a reason.
func testCaseOfIDs(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	tab.do(chromedp.KeyEvent(kb.Tab), chromedp.KeyEvent("198.18.0.9"), chromedp.KeyEvent(kb.Enter))
	tab.awaitText("#found", "had 10 connections")
	require.Contains(t, tab.text("#found"), "h2 had 10")

	tab.showConsole("hands", "Connections", "h2", "198.18.0.9:41000")
	require.Contains(t, tab.text("#text"), "h2 had 10")
}

// The console's figures follow the cluster, while the selection stays, and also after a change.
func testConsoleIsCurrent(t *testing.T, b *browser) {
	tab := b.hurriedConsole(t)
	tab.awaitTitle("4 of 4 hosts up")
	tab.do(chromedp.KeyEvent(kb.ArrowUp))
	tab.editHosts(func(h object) { web(h)["connections"] = 111 })
	tab.awaitText("#text", "444 connections")
	tab.do(chromedp.KeyEvent(kb.Enter))
	tab.awaitTitle("Which host?")
	tab.editHosts(func(h object) { web(h)["connections"] = 222 })
	tab.awaitText("#board button", "222 connections")

	tab.pressTiles("h3", "Drain", "Yes, drain h3")
	tab.awaitRedraw()
	require.Equal(t, "4 of 4 hosts up", tab.text("h1"))
	require.Regexp(t, `^1 drained, .* h3 was drained at .*\d\d:\d\d:\d\d\.`, tab.text("#text"))
	require.Equal(t, []string{"drain h3"}, tab.requestedChanges(), "a change is not repeated")

	tab.silence("h2")
	tab.awaitTitle("3 of 4 hosts up")
	tab.do(chromedp.EmulateViewport(360, 740))
	require.Empty(t, value[[]string](tab, clipped))
}

// While renewals fail or hang, a screen stays, is marked as old, and offers no change. It recovers without a press.
// The error of a change stays.
func testConsoleGrowsOld(t *testing.T, b *browser) {
	tab := b.hurriedConsole(t)
	tab.pressTile("Hosts")
	tab.pressTile("h3")
	value[any](tab, "AbortSignal.timeout = () => undefined; null")
	release := make(chan struct{})
	resume := sync.OnceFunc(func() { close(release) })
	defer resume()
	stall := func(w http.ResponseWriter, r *http.Request) {
		<-release
		hangUp(w, r)
	}
	for _, fault := range []http.HandlerFunc{hangUp, stall} {
		tab.override("/api/", nil)
		tab.wait(fmt.Sprintf(tileNamed, "'Drain'") + " && !document.body.innerText.includes('are old')")
		tab.override("/api/", fault)
		tab.awaitText("body", "These figures are old")
		require.Equal(t, "h3", tab.text("h1"))
		require.Equal(t, []string{"Connections", "How it is", "Back"}, tab.tileNames())
		require.Empty(t, value[[]string](tab, clipped))
	}
	tab.override("/api/", nil)
	resume()

	tab.override("/api/hosts/", refuse(http.StatusBadGateway, "it is broken"))
	tab.pressTile("Drain")
	tab.pressTile("Yes, drain h3")
	tab.outwaitPolls()
	require.Contains(t, tab.text("#text"), "it is broken")
	require.NotContains(t, tab.text("body"), "are old")
}

// A hidden tab asks nothing, so its figures are old when the user returns, until the next renewal.
func testConsoleIsHidden(t *testing.T, b *browser) {
	tab := b.hurriedConsole(t)
	tab.pressTile("Hosts")
	tab.pressTile("h3")
	value[any](tab, "Object.defineProperty(document, 'hidden', {value: true, configurable: true}); null")
	tab.awaitText("body", "These figures are old")
	require.NotContains(t, tab.tileNames(), "Drain")
	value[any](tab, "delete document.hidden; null")
	tab.wait(fmt.Sprintf(tileNamed, "'Drain'") + " && !document.body.innerText.includes('are old')")
}

// A drain that has succeeded is reported as such, even if the request after it fails.
func testConsoleFailsAfterDrain(t *testing.T, b *browser) {
	tab := b.open(t, 800, 500)
	tab.do(chromedp.Navigate(tab.url + "/console/?input=hands#key=" + secret))
	tab.pressTiles("Hosts", "h3", "Drain")
	tab.override("/api/hosts/", tab.serve(func(r *http.Request) any {
		tab.override("/api/cluster", hangUp)
		return tab.change(r)
	}))
	tab.pressTile("Yes, drain h3")
	tab.awaitText("#text", "does not respond")
	require.Equal(t, "h3 was drained", tab.text("h1"))

	tab.override("/api/cluster", nil)
	tab.pressTile("Refresh")
	tab.awaitText("#text", "1 drained")
	require.Equal(t, []string{"drain h3"}, tab.requestedChanges())
}

// A screen's own exit is on its first page only. The others lead back.
func testConsoleLaterPages(t *testing.T, b *browser) {
	tab := b.console(t, "steps", "{size: 'large'}")
	tab.pressTile("More")
	require.Equal(t, []string{"Connections", "Events", "Back"}, tab.tileNames())
	tab.pressTile("Back")
	require.Contains(t, tab.tileNames(), "My way")
}

// A double click on "Drain" leaves the warning on the screen, although its second half lands on the middle.
func testDoubleClick(t *testing.T, b *browser) {
	tab := b.console(t, "hands", "{}")
	tab.excludePeers("no-counterpart", "2001:db8::1")
	tab.pressTile("Hosts")
	tab.pressTile("h1")
	at := value[[]float64](tab, "(r => [r.x + r.width / 2, r.y + r.height / 2])("+fmt.Sprintf(tileNamed, "'Drain'")+".getBoundingClientRect())")
	tab.do(chromedp.MouseClickXY(at[0], at[1]))
	tab.awaitText("#text", "No other host")
	require.True(t, value[bool](tab, fmt.Sprintf("!!document.elementFromPoint(%f, %f).closest('#middle')", at[0], at[1])))
	tab.do(chromedp.MouseClickXY(at[0], at[1], chromedp.ClickCount(2)))
	require.False(t, value[bool](tab, "import('/console/rescue.js').then(r => r.isRescuing())"))
	require.Contains(t, tab.text("#text"), "No other host")
}

// While the tiles light up in turn, a working camera leaves them alone.
func testRescueWithCamera(t *testing.T, b *browser) {
	tab := b.console(t, "pointer", "{scan: 3600000}")
	u := sitDown(tab, "pointer")
	u.move(.5, headPosition{0, 0, 0})
	u.move(.5, headPosition{0, .5, .5})
	tab.do(chromedp.KeyEvent("x"))
	value[any](tab, "import('/console/board.js').then(board => board.next())")
	const lit = "document.querySelector('.selected span')?.textContent ?? ''"
	before := value[string](tab, lit)
	require.Empty(t, u.move(2))
	require.Equal(t, before, value[string](tab, lit))
}

// What a switch sends, in JavaScript.
const (
	oneKey   = "document.activeElement.dispatchEvent(new KeyboardEvent('keydown', {key: 'x', bubbles: true, cancelable: true}))"
	oneClick = `['pointerdown', 'click'].forEach(type =>
		document.querySelector('#middle').dispatchEvent(new PointerEvent(type, {bubbles: true, cancelable: true})))`
)

// pressBySwitch uses a switch until the tiles light up, and again when the tile with this name is lit. JavaScript in the
// page does that, since the test might be too late.
func (t *tab) pressBySwitch(signal, name string) {
	t.Helper()
	t.wait(fmt.Sprintf(tileNamed, quote(name)))
	value[any](t, `import('/console/rescue.js').then(rescue => {
		const key = () => `+signal+`
		const done = new AbortController()
		window.isPressed = false
		addEventListener('click', e => { if (e.target.matches('button')) { done.abort(); window.isPressed = true } }, {capture: true, signal: done.signal})
		addEventListener('focusin', e => e.target.matches('button') && e.target.firstChild.textContent === `+quote(name)+` && setTimeout(key), {signal: done.signal})
		const timer = setInterval(() => rescue.isRescuing() || key(), 50)
		done.signal.onabort = () => clearInterval(timer)
		return null
	})`)
	t.wait("window.isPressed")
}

// Somebody who has only one key or click, and has chosen an input that they cannot use, gets back, also after a reload.
func testConsoleWayBack(t *testing.T, b *browser) {
	for _, tt := range []struct{ choice, signal string }{
		{"Camera, by steps", oneKey}, {"Hands", oneKey}, {"Camera, by steps", oneClick}, {"Hands", oneClick},
	} {
		tab := b.loadConsole(t, "", "{scan: 60}")
		tab.pressTile(tt.choice)
		if tt.choice != "Hands" {
			tab.awaitText("#camera", "No camera is connected")
			require.Contains(t, tab.text("#camera"), "Press Space")
		}
		tab.do(chromedp.Reload())
		for _, name := range []string{"My way", "Input", "One switch"} {
			tab.pressBySwitch(tt.signal, name)
		}
		require.Equal(t, "switch", value[string](tab, "JSON.parse(localStorage.getItem('console')).input"), tt.choice)
	}

	// The click that chooses an input starts no rescue, which would keep a camera from working.
	chooser := b.console(t, "hands", "{scan: 60}")
	for _, name := range []string{"My way", "Input", "Camera, by steps"} {
		chooser.pressBySwitch(oneClick, name)
	}
	require.False(t, value[bool](chooser, "import('/console/rescue.js').then(rescue => rescue.isRescuing())"))

	// A mouse that has clicked on the middle still presses the tile that it points at.
	tab := b.console(t, "hands", "{scan: 3600000}")
	tab.do(chromedp.MouseClickXY(400, 250))
	require.True(t, value[bool](tab, "import('/console/rescue.js').then(rescue => rescue.isRescuing())"))
	tab.do(chromedp.MouseClickXY(700, 400))
	tab.awaitTitle("My way")
}

// The practice can be skipped, and promises no speed for hands, which have none.
func testPracticeForHands(t *testing.T, b *browser) {
	tab := b.loadConsole(t, "", "{}")
	tab.pressTile("Hands")
	require.Contains(t, tab.tileNames(), "Skip")
	tab.pressTile("Skip")
	tab.awaitTitle("4 of 4 hosts up")
	tab.pressTiles("My way", "Try it", "Here", "Here", "Here", "Here", "Here")
	tab.awaitTitle("Five of five")
	require.NotContains(t, tab.text("#text"), "speed")
}

// While a request hangs, the console says so. When its time is over, there is a way back.
func testConsoleWaits(t *testing.T, b *browser) {
	tab := b.console(t, "hands", "{}")
	tab.override("/api/events", hang)
	value[any](tab, "window.waiting = new AbortController(); AbortSignal.timeout = () => waiting.signal; "+fmt.Sprintf(tileNamed, "'Events'")+".click(); null")
	tab.awaitText("#waiting", "Waiting for the router")
	tab.wait("document.querySelector('#waiting').checkVisibility({opacityProperty: true})")
	value[any](tab, "waiting.abort(); AbortSignal.timeout = () => undefined; null")
	tab.awaitText("#text", "does not respond")
	tab.pressTile("Back")
	tab.awaitTitle("4 of 4 hosts up")
}
