package page

import (
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
)

var look = flag.String("look", "", "folder for pictures of the pages, by day and by night, for people to look at")

// On a phone and on a desktop, nothing on a page is wider than its container, even with a long ID.
func testSizes(t *testing.T, b *browser) {
	for _, size := range []struct {
		name          string
		width, height int64
	}{{"desk", 1280, 860}, {"phone", 360, 740}} {
		tab := b.open(t, size.width, size.height)
		tab.renameH2(strings.Repeat("frontend", 6) + "02")
		tab.silence("h2")
		for _, p := range []struct{ name, path, ready string }{
			{"dashboard", "/#key=" + secret, dashboardReady},
			{"console-new", "/console/", "document.querySelector('h1').textContent"},
			{"console", "/console/?input=hands", "document.querySelector('h1').textContent.includes('up')"},
		} {
			tab.do(chromedp.Navigate(tab.url + p.path))
			tab.wait(p.ready)
			require.Empty(t, value[[]string](tab, `[...document.querySelectorAll('html, button, h1, h2, h3, li, p')]
				.filter(e => e.scrollWidth > e.clientWidth && e.clientWidth).map(e => e.outerHTML.slice(0, 200))`), "%s on a %s", p.name, size.name)
			if *look != "" {
				tab.saveScreenshot(p.name + "-" + size.name)
			}
		}
	}
}

func (t *tab) saveScreenshot(name string) {
	for _, scheme := range []string{"light", "dark"} {
		t.setColorScheme(scheme)
		png, err := chromedp.Run(t.ctx, chromedp.FullScreenshot(100))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(*look, name+"-"+scheme+".png"), png, 0o644))
	}
}
