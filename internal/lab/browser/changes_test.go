package browser

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
)

// showConsole loads the console in a tab that has the key, with an input, and presses some tiles.
func (t *tab) showConsole(input string, tiles ...string) {
	t.Helper()
	t.do(chromedp.Navigate(t.url + "/console/?input=" + input))
	t.pressTiles(tiles...)
}

func (t *tab) pressTiles(names ...string) {
	t.Helper()
	for _, name := range names {
		t.pressTile(name)
	}
}

// snap saves a picture if the flag -look asks for that.
func (t *tab) snap(name string) {
	if *look != "" {
		t.saveScreenshot(name)
	}
}

// setDrained makes exactly these hosts drained, without a request.
func (c *cluster) setDrained(ids ...string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.drained)
	for _, id := range ids {
		c.drained[id] = true
	}
}

// keep gives h3 the drain of "carom drain --keep".
func keep(h object) {
	if h["id"] == "h3" {
		h["state"] = "draining"
		h["drain"] = []string{"stop_serving", "stop_redirecting"}
	}
}

func noEdit(object) {}

// An open question follows the cluster. It gains a warning when its host becomes the last one, and offers no change once
// somebody else has drained the host. With all hosts drained, the headline says that they serve.
func testOpenQuestion(t *testing.T, b *browser) {
	const revived = "The hosts that were drained before will serve web again: h1, h2, h4."
	tab := b.dashboard(t)
	tab.askToDrain("h3")
	require.Empty(t, tab.text("#sure-warning"))
	tab.setDrained("h1", "h2", "h4")
	tab.awaitText("#sure", revived)
	require.NotContains(t, tab.text("#sure"), "It gets no new connections")
	tab.snap("last-host")
	tab.editHosts(keep)
	tab.awaitText("#sure", "Somebody else has changed h3 meanwhile. It is drained with --keep.")
	value[any](tab, "document.querySelector('#sure .strong').click(); null")
	require.Regexp(t, `^4 hosts drained, 4 still serving, \d+ connections$`, tab.text("#headline"))
	tab.snap("overtaken")
	tab.click("Cancel")
	tab.click("Take connections again…")
	tab.awaitText("#sure", "It is drained with --keep. Somebody may be about to switch it off.")

	tab.showConsole("hands")
	tab.awaitTitle("4 of 4 hosts drained")
	require.Contains(t, tab.text("#text"), "4 still serving")
	tab.editHosts(func(h object) { // h3 is up, and no host can redirect to it
		h["exclusions"] = append(h["exclusions"].([]object), object{"service": "web", "host": "h3", "reason": "path-broken"})
	})
	tab.awaitText("#text", "3 drained but serving")
	tab.editHosts(noEdit)
	tab.setDrained()
	tab.pressTiles("Hosts", "h3", "Drain")
	require.Equal(t, "Drain h3?", tab.text("h1"))
	tab.setDrained("h1", "h2", "h4")
	tab.awaitText("#text", revived)
	tab.snap("console-last-host")
	tab.pressTile("Go on")
	tab.editHosts(keep)
	tab.awaitText("#text", "It is drained with --keep.")
	require.Equal(t, []string{"Back"}, tab.tileNames())
	require.Empty(t, tab.requestedChanges())
}

// If a host is late with its figures, its state does not tell a drain with --keep from a plain one. So an undrain expects
// a plain one. A service that is added during a question is no change of the drains.
func testUnseenDrain(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	tab.setDrained("h3")
	tab.editHosts(func(h object) {
		h["error"] = "it has not responded in time"
		h["drain"] = []string{}
	})
	tab.awaitText("#troubles", "h3 cannot be reached")
	bodies := make(chan []byte, 1)
	tab.override("/api/hosts/", tab.serve(func(r *http.Request) any {
		body, _ := io.ReadAll(r.Body)
		bodies <- body
		return object{"services": object{}}
	}))
	tab.click("h3")
	tab.click("Take connections again…")
	require.Contains(t, tab.text("#sure-warning"), "also ends any separate drain of a service")
	require.Contains(t, tab.text("#sure-warning"), `needs "carom undrain"`)
	tab.click("Take again")
	require.JSONEq(t, `{"stop_serving": false, "expected": {"drain": ["stop_serving"], "services": {}}}`, string(<-bodies))

	tab.editHosts(noEdit)
	tab.awaitRedraw()
	tab.click("Take connections again…")
	tab.editHosts(func(h object) { h["services"].(object)["mail"] = object{"connections": 1, "healthy": true} })
	tab.awaitRedraw()
	require.Empty(t, tab.text("#sure-warning"))
}

// The console's question offers no change while the router is silent, also in the middle of a camera's sequence. While
// the router responds, the marked tile of that sequence stays where it is.
func testQuestionGrowsOld(t *testing.T, b *browser) {
	const screens = "import('/console/board.js').then(board => board.shown)"
	tab := b.cameraConsole(t, "steps", "{}")
	tab.hurry()
	tab.showConsole("steps", "Hosts", "h3", "Drain", "Yes, drain h3")
	before := value[int](tab, screens)
	tab.awaitRedraw()
	require.Equal(t, before, value[int](tab, screens))
	require.Contains(t, tab.text(".alarm"), "2 of")
	tab.override("/api/", hangUp)
	tab.awaitText("#old", "These figures are old")
	require.NotContains(t, tab.tileNames(), "Yes, drain h3")
	tab.override("/api/", nil)
	tab.awaitText("#board", "1 of")

	tab.showConsole("hands", "Hosts", "h3", "Drain")
	tab.override("/api/", hangUp)
	tab.awaitText("#old", "These figures are old")
	require.Equal(t, []string{"No"}, tab.tileNames())
	require.Empty(t, tab.requestedChanges())
}

// If the response to a change is lost or late, the result is unknown until the figures show it. Only the router's own
// refusal says that nothing has changed.
func testLostResponse(t *testing.T, b *browser) {
	tab := b.dashboard(t)
	value[any](tab, "AbortSignal.timeout = () => (window.waiting ??= new AbortController()).signal; null")
	tab.override("/api/hosts/", hang)
	tab.askToDrain("h3")
	tab.click("Drain h3")
	tab.awaitText("#notices", "Waiting for the router to drain h3")
	value[any](tab, "waiting.abort(); AbortSignal.timeout = () => undefined; null")
	tab.awaitText("#notices", "The result of the request to drain h3 is unknown. So far, h3 is not drained")
	tab.snap("unknown")
	tab.setDrained("h3")
	tab.awaitText("#notices", "show that h3 was drained.")
	// The abort may have ended a poll, too, which then has a notice of its own. Only a request's notice has a key.
	notice := tab.text("#notices [data-key]")
	require.Contains(t, notice, "h3 was drained")
	require.NotRegexp(t, "unknown|does not respond", notice)
	tab.snap("known")
	tab.click("Dismiss")

	tab.override("/api/hosts/", refuse(http.StatusConflict, "not now"))
	tab.click("Take connections again…")
	tab.click("Take again")
	tab.awaitText("#notices", "The request to undrain h3 was refused. The router says: not now.")

	tab.override("/api/hosts/", func(w http.ResponseWriter, r *http.Request) {
		tab.override("/api/cluster", hangUp)
		tab.setDrained()
		hangUp(w, r)
	})
	tab.showConsole("hands", "Hosts", "h3", "Undrain", "Yes, undrain h3")
	require.Equal(t, "The result is unknown", tab.text("h1"))
	tab.snap("console-unknown")
	tab.override("/api/cluster", nil)
	tab.awaitTitle("h3 was undrained")
}

// Going back to the first page of a long error does not repeat the change.
func testChangeIsSentOnce(t *testing.T, b *browser) {
	tab := b.console(t, "hands", "{}")
	tab.override("/api/hosts/", func(w http.ResponseWriter, r *http.Request) {
		tab.override("/api/hosts/", nil)
		refuse(http.StatusConflict, strings.Repeat("not now, ", 200))(w, r)
	})
	tab.pressTiles("Hosts", "h3", "Drain", "Yes, drain h3", "More", "Back")
	require.Empty(t, tab.requestedChanges())
}

// Hosts are sorted by their numbers, and each says what keeps it from serving. A service's drain can be ended.
func testStatesOfHosts(t *testing.T, b *browser) {
	tab := b.open(t, 1280, 860)
	tab.ids = []string{"h1", "h10", "h2", "h3"}
	tab.editHosts(func(h object) {
		switch h["id"] {
		case "h2":
			web(h)["healthy"] = false
		case "h3":
			h["services"].(object)["<b>mail"] = object{"connections": 1, "healthy": true, "drain": []string{"stop_serving"}}
		case "h10":
			web(h)["healthy"] = false
			web(h)["weight"] = 0
		}
	})
	tab.loadDashboard()
	const texts = "[...document.querySelectorAll(%q)].map(e => [...e.children].map(part => part.textContent).join(': '))"
	want := []string{"h2: no healthy server", "h3: draining <b>mail", "h10: only redirects"}
	require.Equal(t, want, value[[]string](tab, fmt.Sprintf(texts, "#rows h3"))[1:])
	require.Contains(t, tab.text("#headline"), "4 hosts up, 1 unhealthy, 1 with a drained service, ")
	tab.click("h1")
	require.Contains(t, tab.text(".more"), "It reaches h2, h3, h10 by link.")
	tab.click("h3")
	tab.snap("states")
	tab.click("Take connections of <b>mail again…")
	require.Equal(t, "For <b>mail, it gets all clients, since no other host takes any.", tab.text("#sure-why"))
	tab.click("Take again")
	require.Eventually(t, func() bool { return len(tab.requestedChanges()) > 0 }, patience, 20*time.Millisecond)

	tab.showConsole("hands")
	tab.awaitText("#text", "1 unhealthy, 1 with a drained service")
	tab.pressTile("Hosts")
	require.Equal(t, want, value[[]string](tab, fmt.Sprintf(texts, "#board button"))[1:4])
	tab.snap("console-states")
	tab.pressTiles("h3", "Undrain <b>mail", "Yes, undrain <b>mail on h3")
	tab.awaitText("#text", "<b>mail on h3 was undrained at")
	require.Equal(t, []string{"undrain h3 <b>mail", "undrain h3 <b>mail"}, tab.requestedChanges())
}

// Open and ended connections are listed apart, and a list says what it lacks.
func testListsOfConnections(t *testing.T, b *browser) {
	connections := func(n int, state string) (list []object) {
		for i := range n {
			list = append(list, object{
				"client": fmt.Sprintf("198.18.0.9:%d", 41000+i), "entry_host": "h1", "serving_host": "h3", "state": state, "why": object{"text": "it had the fewest"},
			})
		}
		return list
	}
	tab := b.dashboard(t)
	tab.override("/api/explain", tab.respond(append(connections(2, "closing"), append(connections(1, "established"), connections(23, "closed")...)...)))
	tab.search("198.18.0.9", "had 1 open connection.")
	require.Regexp(t, `^.*\s+Open\s+.* is served by h3.*\s+Ended or closing: only the first 20 of 25\s+.* was served by h3`, tab.text("#found"))
	require.Equal(t, 1, strings.Count(tab.text("#found"), "is served"))

	const silence = "host h2: it does not respond"
	tab.override("/api/events", tab.respond(append(lines(events()), object{"error": silence})))
	tab.override("/api/flows", tab.serve(func(r *http.Request) any {
		if r.FormValue("state") == "open" {
			return lines(connections(1, "established"))
		}
		return append(lines(connections(101, "closed")), object{"error": silence})
	}))
	tab.do(chromedp.Reload())
	tab.awaitText("#events", "This list is incomplete. The router says: "+silence)
	tab.click("h3")
	tab.awaitText("#rows", "h3 had 1 open connection")
	require.Contains(t, tab.text("#rows"), "198.18.0.9:41000 dialled h1 and is served by h3.")
	tab.click("198.18.0.9:41000")
	tab.awaitText("#found", "it had the fewest")
	tab.click("List ended ones")
	tab.awaitText("#rows", "more than 100 ended connections, served or redirected. This list is incomplete.")
	tab.showConsole("hands", "Connections", "h3")
	require.Equal(t, []string{"Ended ones", "198.18.0.9:41000", "Back"}, tab.tileNames())
	require.Regexp(t, `^Open at .*: 1$`, tab.text("#text"))
	tab.snap("console-open")
	tab.pressTile("Ended ones")
	require.Contains(t, tab.text("#text"), silence)
	tab.pressTile("Go on")
	require.Contains(t, tab.text("#text"), "only the first 100 are listed")
	require.Equal(t, "was served here", tab.text("#board button small"))
	tab.snap("console-ended")
}

// A host's ended connections can be reached even if it has no open one, and another host does not respond.
func testEmptyListWithGap(t *testing.T, b *browser) {
	const silence = "host h2: it does not respond"
	tab := b.console(t, "hands", "{}")
	tab.override("/api/flows", tab.respond(lines{{"error": silence}}))
	tab.pressTiles("Connections", "h3")
	require.Equal(t, "This list is incomplete. The router says: "+silence+".", tab.text("#text"))
	tab.pressTile("Go on")
	require.Equal(t, []string{"Ended ones", "Back"}, tab.tileNames())
}
