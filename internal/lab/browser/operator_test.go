package browser

import (
	"encoding/json"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
)

// hurry makes the pages that the tab loads from now on poll more often. A request still has its whole time, and so
// has a renewal before its screen counts as old.
func (t *tab) hurry() {
	t.Helper()
	_, err := chromedp.Call(t.ctx, page.AddScriptToEvaluateOnNewDocument, page.AddScriptToEvaluateOnNewDocumentParams{Source: `{
		const usual = setTimeout
		window.setTimeout = (f, ms, ...rest) => usual(f, ms >= 2000 && ms <= 5000 ? ms / 4 : ms, ...rest)
	}`})
	require.NoError(t, err)
}

// dashboard opens a hurried dashboard on a desktop.
func (b *browser) dashboard(t *testing.T) *tab {
	t.Helper()
	tab := b.open(t, 1280, 860)
	tab.loadDashboard()
	return tab
}

func (t *tab) loadDashboard() {
	t.Helper()
	t.hurry()
	t.do(chromedp.Navigate(t.url + "/#key=" + secret))
	t.wait(dashboardReady)
}

// hurriedConsole opens a hurried console for hands.
func (b *browser) hurriedConsole(t *testing.T) *tab {
	t.Helper()
	tab := b.open(t, 800, 500)
	tab.hurry()
	tab.do(chromedp.Navigate(tab.url + "/console/?input=hands#key=" + secret))
	return tab
}

// awaitRedraw waits until the page has asked for the cluster's state anew, and has dealt with the response.
func (t *tab) awaitRedraw() {
	t.Helper()
	polls := t.countPolls()
	require.Eventually(t, func() bool { return t.countPolls() >= polls+2 }, patience, 20*time.Millisecond)
}

// outwaitPolls waits for two of the page's periods, by its own timers.
func (t *tab) outwaitPolls() {
	t.Helper()
	value[any](t, "new Promise(done => setTimeout(done, 5000)).then(() => null)")
}

// awaitText waits until an element shows a text.
func (t *tab) awaitText(selector, text string) {
	t.Helper()
	t.wait(fmt.Sprintf("(e => e.checkVisibility() && e.innerText.includes(%q))(document.querySelector(%q))", text, selector))
}

func (t *tab) text(selector string) string {
	t.Helper()
	return value[string](t, fmt.Sprintf("document.querySelector(%q).innerText", selector))
}

// usableButton is the visible button with a text, unless it is disabled.
const usableButton = `[...document.querySelectorAll('button')].find(b => b.textContent === %q && b.checkVisibility() && b.ariaDisabled !== 'true')`

// click presses a button of the dashboard as soon as it can be used.
func (t *tab) click(text string) {
	t.Helper()
	t.wait(fmt.Sprintf("(b => b && (b.click(), true))("+usableButton+")", text))
}

// askToDrain opens a host's details, and the question whether to drain it.
func (t *tab) askToDrain(id string) {
	t.Helper()
	t.click(id)
	t.click("Drain…")
}

// search looks for a client, and waits for a text in the result.
func (t *tab) search(client, text string) {
	t.Helper()
	value[any](t, "(form => { form.client.value = '"+client+"'; form.requestSubmit() })(document.querySelector('#find')); null")
	t.awaitText("#found", text)
}

// respond returns a handler that always responds with v.
func (c *cluster) respond(v any) http.HandlerFunc {
	return c.serve(func(*http.Request) any { return v })
}

// refuse returns a handler that responds with an error of the API.
func refuse(code int, text string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(code)
		_ = json.NewEncoder(w).Encode(object{"error": text})
	}
}

// hangUp closes the connection, as a router does that stops.
func hangUp(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }

// hang begins a response, and never ends it.
func hang(w http.ResponseWriter, r *http.Request) {
	_ = http.NewResponseController(w).Flush()
	<-r.Context().Done()
}

var otherSecret = refuse(http.StatusUnauthorized, `the secret is not that of the running router: open the link that "carom page" prints`)

// web returns the figures of a host's service.
func web(host object) object { return host["services"].(object)["web"].(object) }
