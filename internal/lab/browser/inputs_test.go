package browser

import (
	"fmt"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// scanningConsole opens a console whose light moves only by passTurns. Each key comes a second after the last one.
func (b *browser) scanningConsole(t *testing.T, input string) *tab {
	t.Helper()
	tab := b.console(t, input, "{scan: 3600000}")
	value[any](tab, `{
		const set = setTimeout, clear = clearTimeout, turns = new Map()
		window.setTimeout = (f, ms) => {
			const id = set(f, ms)
			if (ms === 3600000) turns.set(id, f)
			return id
		}
		window.clearTimeout = id => { turns.delete(id); clear(id) }
		window.passTurn = () => [...turns].forEach(([id, f]) => { clearTimeout(id); f() })
		let now = 0
		Object.defineProperty(Event.prototype, 'timeStamp', {get: () => now += 1000})
	}; import('/console/inputs.js').then(inputs => inputs.listen()).then(() => null)`)
	return tab
}

// passTurns lets the time of so many lit tiles pass, and returns the name of the tile that is lit then.
func (t *tab) passTurns(n int) string {
	t.Helper()
	return value[string](t, fmt.Sprintf("for (let i = 0; i < %d; i++) passTurn(); document.querySelector('.selected span')?.textContent ?? ''", n))
}

// lightYes opens the question whether to drain h3, and waits until Yes is lit.
func (t *tab) lightYes() {
	t.Helper()
	t.pressTile("Drain")
	require.Equal(t, "Yes, drain h3", t.passTurns(3))
}

// However a rescue ends, stray presses after it do not hit the tile that was lit last. The first begins another
// rescue, which keeps the question open, and lights only No.
func testEndOfRescue(t *testing.T, b *browser) {
	tab := b.scanningConsole(t, "hands")
	tab.pressTile("Hosts")
	tab.pressTile("h3")
	tab.do(chromedp.KeyEvent(" "))
	outwait := chromedp.Evaluate[chromedp.Void]("for (let i = 0; i < 30; i++) passTurn()")
	for name, tt := range map[string]struct {
		end, press chromedp.Action[chromedp.Void]
		lit        string
	}{
		"its time is over, then clicks on the title": {outwait, chromedp.MouseClickXY(400, 240), ""},
		"an arrow to Yes, then letters":              {chromedp.KeyEvent(kb.ArrowDown), chromedp.KeyEvent("x"), "Yes, drain h3"},
		"a click between the tiles, then Space":      {chromedp.MouseClickXY(1, 250), chromedp.KeyEvent(" "), ""},
	} {
		tab.lightYes()
		tab.do(tt.end)
		require.Equal(t, tt.lit, tab.passTurns(0), name)
		tab.do(tt.press, tt.press)
		for range 6 {
			require.Equal(t, "No", tab.passTurns(1), name)
		}
		tab.do(tt.press)
		tab.awaitTitle("h3")
	}
	require.Empty(t, tab.requestedChanges())

	tab.lightYes()
	tab.do(chromedp.KeyEvent(" "))
	tab.awaitText("#text", "h3 was drained at")
}

// takenFromBrowser sends keys and buttons that belong to the browser or the system, and lists those that the page
// has cancelled. The browser does not act on them, since a script has made them.
const takenFromBrowser = `[
	...['F1', 'F3', 'F5', 'F6', 'F10', 'F11', 'F12', 'BrowserBack', 'BrowserRefresh', 'ContextMenu', 'PrintScreen', 'CapsLock',
		'AltGraph', 'AudioVolumeUp', 'Home', 'Backspace', '/', 'Dead', 'Unidentified'].map(key => ({key})),
	{key: 'F5', shiftKey: true}, {key: 'r', ctrlKey: true}, {key: 'r', metaKey: true}, {key: 'ArrowLeft', altKey: true},
	{key: 'ArrowLeft', metaKey: true}, {key: 'Escape', ctrlKey: true},
	{button: 1}, {button: 2}, {button: 3}, {button: 0, ctrlKey: true},
].filter(how => {
	const options = {...how, bubbles: true, cancelable: true}
	return !document.activeElement.dispatchEvent(how.key ? new KeyboardEvent('keydown', options) : new PointerEvent('pointerdown', options))
}).map(how => JSON.stringify(how))`

// The browser's keys and buttons press no tile and start no rescue.
func testBrowsersKeys(t *testing.T, b *browser) {
	tab := b.scanningConsole(t, "switch")
	tab.pressTile("Hosts")
	tab.pressTile("h3")
	tab.lightYes()
	require.Empty(t, value[[]string](tab, takenFromBrowser))
	require.Equal(t, "Yes, drain h3", tab.passTurns(0))

	value[any](tab, `Promise.all([import('/console/settings.js'), import('/console/inputs.js')]).then(([settings, inputs]) => {
		settings.saveSettings({input: 'hands'})
		inputs.listen()
		return null
	})`)
	require.Empty(t, value[[]string](tab, takenFromBrowser))
	require.False(t, value[bool](tab, "import('/console/rescue.js').then(rescue => rescue.isRescuing())"))

	// In a rescue, the lit tile has the focus, and a browser clicks on that even for Ctrl and Space.
	tab.pressTile("No")
	tab.do(chromedp.KeyEvent("x"))
	tab.lightYes()
	value[any](tab, "addEventListener('click', () => window.isClicked = true), null")
	tab.do(chromedp.KeyEvent(" "+kb.Enter, chromedp.KeyModifiers(kb.ModifierCtrl)))
	require.False(t, value[bool](tab, "!!window.isClicked"))
	require.Empty(t, tab.requestedChanges())

	tab.do(chromedp.KeyEvent("1"))
	tab.awaitText("#text", "h3 was drained at")
}

// Presses in a steady rhythm find No at a question, however far apart they are. A user who waits can say yes.
func testSteadyPresses(t *testing.T, b *browser) {
	for input, signal := range map[string]string{"switch": oneKey, "hands": oneClick} {
		tab := b.scanningConsole(t, input)
		tab.pressTiles("Hosts", "h3")
		value[any](tab, signal+"; null") // with hands, this begins a rescue
		for _, turns := range [][2]int{{1, 1}, {1, 2}, {2, 2}, {3, 3}, {4, 5}, {6, 6}, {6, 5}, {9, 2}, {1, 1}} {
			tab.passTurns(turns[0])
			value[any](tab, fmt.Sprintf(tileNamed, "'Drain'")+".parentNode.focus(); "+signal+"; null")
			tab.awaitTitle("Drain h3?")
			require.Equal(t, "No", tab.passTurns(turns[1]), "%s, after %v turns", input, turns)
			value[any](tab, signal+"; null")
			tab.awaitTitle("h3")
		}
		tab.lightYes()
		tab.do(chromedp.KeyEvent(kb.PageDown)) // as a pedal sends
		tab.awaitText("#text", "h3 was drained at")
	}
}

// reloadConsole loads the page again, and waits for its tiles.
func (t *tab) reloadConsole() {
	t.Helper()
	t.do(chromedp.Reload())
	t.wait("document.querySelector('#board button')")
}

// A link's input lasts until the user chooses another, or opens a link again.
func testInputOfLink(t *testing.T, b *browser) {
	const current = "import('/console/settings.js').then(({settings}) => settings.input)"
	tab := b.console(t, "switch", "{input: 'steps'}")
	tab.reloadConsole()
	require.Equal(t, "switch", value[string](tab, current))
	tab.pressTiles("My way", "Input", "Hands")
	tab.reloadConsole()
	require.Equal(t, "hands", value[string](tab, current))

	tab.showConsole("switch")
	require.Equal(t, "switch", value[string](tab, current))
	tab.pressTiles("My way", "Start over", "Yes, forget")
	tab.reloadConsole()
	tab.awaitTitle("How do you want to work?")
}

// A damaged setting gets its default, and the others stay. The console also works if the browser saves nothing.
func testDamagedSettings(t *testing.T, b *browser) {
	tab := b.console(t, "hands", "{}")
	read := func(saved string) (settings object) {
		// With a query of its own, the module runs anew.
		return value[object](tab, fmt.Sprintf(`localStorage.setItem('console', %[1]q)
			import('/console/settings.js?' + encodeURIComponent(%[1]q)).then(module => module.settings)`, saved))
	}
	want := read("{}")
	for _, saved := range []string{
		"", "null", "[1]", `"large"`, `{"size": "huge", "order": 5}`, `{"size": ["large"], "order": null}`,
		`{"scan": 0, "dwell": "900", "hold": null, "range": -1}`, `{"scan": 1e99}`,
	} {
		assert.Equal(t, want, read(saved), saved)
	}
	want["order"] = []any{"events"}
	want["dwell"] = 700.0
	assert.Equal(t, want, read(`{"size": 3, "dwell": 700, "order": ["events", "toString", null, "events"]}`))

	value[any](tab, `localStorage.setItem('console', '{"size": "lar'), null`)
	tab.reloadConsole()
	value[any](tab, "Storage.prototype.setItem = () => { throw Error('full') }; null")
	tab.pressTiles("My way", "Tiles", "large")
	tab.awaitText("#text", "large")
}

// With large tiles, each target of the practice is on the screen, and not where the last one was.
func testPracticeWithLargeTiles(t *testing.T, b *browser) {
	tab := b.cameraConsole(t, "steps", "{size: 'large'}")
	tab.pressTiles("My way", "More", "More", "Try it")
	var last []string
	for range 5 {
		names := tab.tileNames()
		require.ElementsMatch(t, []string{"Here", "·", "·", "Skip"}, names)
		require.NotEqual(t, last, names)
		last = names
		tab.pressTile("Here")
	}
	tab.awaitText("#text", "The speed is now yours")
}
