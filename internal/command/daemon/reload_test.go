package daemon

import (
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/node/access"
)

func TestReloadRefusesAnotherFile(t *testing.T) {
	r := start(t, goodSettings)
	own := r.initial.File()
	weight := func() int { return access.Inspector(r.node).Status().Services["web"].Weight }
	r.write(edited(t, "weight: 100", "weight: 7"))
	t.Chdir(filepath.Dir(own))
	require.NoError(t, os.WriteFile("other.yaml", []byte(goodSettings+listenersFor(own)), 0o600))

	var errs strings.Builder
	require.Equal(t, cli.ExitUsage, runClient([]string{"reload", "--config", "other.yaml"}, io.Discard, &errs))
	require.Contains(t, errs.String(), "the router reads "+own+", and not other.yaml")
	advice := regexp.MustCompile(`--socket (\S+)`).FindStringSubmatch(errs.String())
	require.Equal(t, r.initial.Socket, advice[1], "without the file, only this leads to the router")
	errs.Reset()
	require.Equal(t, cli.ExitUsage, runClient([]string{"reload", "--config", "missing.yaml", "--socket", advice[1]}, io.Discard, &errs))
	require.Regexp(t, "cannot tell whether .*no such file", errs.String())
	require.Equal(t, 100, weight(), "a refused command reloads nothing")

	errs.Reset()
	runClient([]string{"doctor", "--config", "other.yaml"}, io.Discard, &errs)
	require.NotContains(t, errs.String(), "the router", "for the doctor, any file may name the socket")

	require.NoError(t, os.Symlink(own, "symlink"))
	require.NoError(t, os.Link(own, "mounted")) // like a file that a container has under another path
	for _, flag := range []string{"", "-c " + own, "-c carom.yaml", "-c symlink", "-c mounted"} {
		r.expect(cli.ExitOK, "reload "+flag)
	}
	require.Equal(t, 7, weight())

	// Editors replace the file by a new one.
	require.NoError(t, os.Rename("other.yaml", own))
	r.expect(cli.ExitOK, "reload -c symlink")
	r.expect(cli.ExitUsage, "reload -c mounted")

	// Only the router can say why it cannot read its file.
	require.NoError(t, os.Remove(own))
	r.expect(cli.ExitFailed, "reload -c "+own)
}

// A router of the release bcdb2696 names its file only once it has reloaded it.
func TestReloadOfARouterThatHidesItsFile(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	ln, err := net.Listen("unix", socket)
	require.NoError(t, err)
	answers := map[string]string{"/api/running": `{"version":"v0.1.0"}`, "/api/reload": `{"file":"carom.yaml"}`}
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		_, _ = io.WriteString(w, answers[req.URL.Path])
	})}
	go server.Serve(ln)
	defer server.Close()
	var out strings.Builder
	require.Equal(t, cli.ExitOK, runClient([]string{"reload", "--config", "other.yaml", "--socket", socket}, &out, &out), &out)
	require.Equal(t, "carom.yaml is in force.\n", out.String())
}
