package browser

import (
	"flag"
	"fmt"
	"os"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
)

var sittings = flag.Int("sittings", 4, "how often somebody moves aimlessly for ten minutes, for each input, with Rest and without")

// A sitting is what came of aimless movements.
type sitting struct {
	Presses   int
	Questions int // how often the console asked whether to drain a host, or to switch the camera off
	Wakings   int // how often a rest ended
	CameraOn  bool
}

// Somebody who only talks or looks around presses many tiles, but drains no host and leaves the camera on.
func testAimless(t *testing.T, b *browser) {
	script, err := os.ReadFile("testdata/aimless.js")
	require.NoError(t, err)
	for _, tt := range []struct {
		input string
		rests bool
	}{{"pointer", false}, {"pointer", true}, {"steps", false}, {"steps", true}} {
		t.Run(fmt.Sprintf("%s, rests %v", tt.input, tt.rests), func(t *testing.T) {
			tab := b.cameraConsole(t, tt.input, "{}")
			tab.do(chromedp.EmulateViewport(1280, 720))
			var sum sitting
			for seed := range *sittings {
				value[any](tab, "localStorage.clear(); null")
				tab.do(chromedp.Reload())
				tab.awaitTitle("4 of 4 hosts up")
				s := value[sitting](tab, fmt.Sprintf("%s; sit({seed: %d, minutes: 10, rests: %v})", script, seed, tt.rests))
				require.Empty(t, tab.requestedChanges(), "seed %d", seed)
				require.True(t, s.CameraOn, "seed %d", seed)
				require.Zero(t, s.Wakings, "seed %d", seed)
				sum.Presses += s.Presses
				sum.Questions += s.Questions
			}
			t.Logf("%d sittings pressed %d tiles, and were asked to confirm %d times", *sittings, sum.Presses, sum.Questions)
			require.Positive(t, sum.Presses)
			if tt.input == "pointer" && !tt.rests {
				require.Positive(t, sum.Questions, "the control: chance does get as far as the confirmation")
			}
		})
	}
}

// Only the whole sequence confirms. Its mark does not look like the other tiles, and any of those means no. A hand
// changes the input without a question.
func testConfirmation(t *testing.T, b *browser) {
	for _, tt := range []struct {
		route         []string
		question, yes string
	}{
		{[]string{"Hosts", "h3", "Drain"}, "Drain h3?", "Yes, drain h3"},
		{[]string{"My way", "Input", "Hands"}, "Switch the camera off?", "Yes, switch off"},
		{[]string{"My way", "Input", "One switch"}, "Switch the camera off?", "Yes, switch off"},
		{[]string{"My way", "Start over"}, "Forget your settings?", "Yes, forget"},
	} {
		tab := b.cameraConsole(t, "pointer", "{}")
		hasChanged := func() bool {
			return len(tab.requestedChanges()) > 0 || value[bool](tab, "document.querySelector('#camera').hidden")
		}
		almostConfirm := func() {
			for range 4 {
				tab.pressTile(tt.yes)
				tab.awaitTitle(tt.question)
			}
		}
		tab.pressTiles(tt.route...)
		require.NotEqual(t, tab.colourOf("No"), tab.colourOf(tt.yes))
		almostConfirm()
		tab.pressTile("No")
		require.False(t, hasChanged(), tt.question)

		tab.pressTile(tt.route[len(tt.route)-1])
		almostConfirm()
		require.False(t, hasChanged(), "the first attempt does not count")
		tab.pressTile(tt.yes)
		require.True(t, hasChanged(), tt.question)
	}

	// This camera's shutter is closed, so it sends only noise.
	tab := b.cameraConsole(t, "pointer", "{}")
	value[any](tab, `canvas = Object.assign(document.createElement('canvas'), {width: 128, height: 96}), noise = new ImageData(128, 96)
		setInterval(() => { crypto.getRandomValues(noise.data); canvas.getContext('2d').putImageData(noise, 0, 0) }, 100)`)
	value[any](tab, "navigator.mediaDevices.getUserMedia = async () => canvas.captureStream(); null")
	value[any](tab, "import('/console/inputs.js').then(inputs => inputs.listen() ?? null)")
	tab.awaitText("#camera", "Where are you?")
	tab.pressTiles("My way", "Input")
	tab.do(chromedp.MouseClickXY(400, 80)) // Hands
	require.Equal(t, "Press “Here”", tab.text("h1"))
}

func (t *tab) colourOf(tile string) string {
	t.Helper()
	return value[string](t, "getComputedStyle("+fmt.Sprintf(tileNamed, quote(tile))+".parentNode).backgroundColor")
}
