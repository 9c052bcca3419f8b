package browser

import (
	"context"
	"flag"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/storage"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

func TestMain(m *testing.M) {
	_ = flag.Set("test.parallel", "5") // unless told: those that run side by side mostly wait
	m.Run()
}

// patience is how long a test waits for the browser. Only a test that fails should wait that long.
const patience = 2 * time.Minute

// A browser is a headless Chromium.
type browser struct{ ctx context.Context }

// newBrowser starts a browser. Without flags for a camera it has none.
func newBrowser(t *testing.T, camera ...chromedp.ExecAllocatorOption) *browser {
	t.Helper()
	path := skip.Without(t, "chromium")
	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.ExecPath(path), chromedp.NoSandbox,
		chromedp.WSURLReadTimeout(patience),
		chromedp.Flag("host-resolver-rules", "MAP *.example 127.0.0.1"),
		chromedp.Flag("disable-features", "Translate,WebUIOmniboxPopup,WebUIOmniboxAimPopup")) // these take time, and are not needed
	allocator, cancel := chromedp.NewExecAllocator(t.Context(), append(options, camera...)...)
	t.Cleanup(cancel)
	ctx, cancel := chromedp.NewContext(allocator)
	t.Cleanup(cancel)
	require.NoError(t, chromedp.Do(ctx))
	return &browser{ctx}
}

// A tab shows the pages of its own cluster.
type tab struct {
	*testing.T
	*cluster
	ctx context.Context
	url string
}

// open opens a tab with this size. It always has the keyboard focus, whatever other tabs do.
func (b *browser) open(t *testing.T, width, height int64) *tab {
	t.Helper()
	c := newCluster()
	server := httptest.NewServer(c.handler())
	t.Cleanup(server.Close)
	ctx, cancel := chromedp.NewContext(b.ctx)
	t.Cleanup(cancel)
	if deadline, has := t.Deadline(); has { // a tab that hangs then fails its own test, and says where
		ctx, cancel = context.WithDeadline(ctx, deadline.Add(-10*time.Second))
		t.Cleanup(cancel)
	}
	tab := &tab{t, c, ctx, server.URL}
	tab.do(chromedp.EmulateViewport(width, height))
	_, err := chromedp.Call(ctx, emulation.SetFocusEmulationEnabled, emulation.SetFocusEmulationEnabledParams{Enabled: true})
	require.NoError(t, err)
	// An earlier test may have had the same port, and left its settings there.
	_, err = chromedp.Call(ctx, storage.ClearDataForOrigin, storage.ClearDataForOriginParams{Origin: server.URL, StorageTypes: "local_storage"})
	require.NoError(t, err)
	return tab
}

func (t *tab) do(steps ...chromedp.Action[chromedp.Void]) {
	t.Helper()
	require.NoError(t, chromedp.Do(t.ctx, steps...))
}

// wait waits until a JavaScript expression is true. It ignores errors, since another page may be loading.
func (t *tab) wait(expression string) {
	t.Helper()
	defer func() {
		if t.Failed() {
			t.Log("the page:\n" + value[string](t, "document.body.innerText"))
		}
	}()
	require.Eventually(t, func() bool {
		holds, err := chromedp.Run(t.ctx, chromedp.Evaluate[bool]("!!("+expression+")"))
		return err == nil && holds
	}, patience, 50*time.Millisecond, expression)
}

// value returns the value of a JavaScript expression.
func value[T any](t *tab, expression string) T {
	t.Helper()
	v, err := chromedp.Run(t.ctx, chromedp.Evaluate[T](expression, chromedp.EvalAwaitPromise))
	require.NoError(t, err, expression)
	return v
}
