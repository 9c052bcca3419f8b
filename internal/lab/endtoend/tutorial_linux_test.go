package endtoend

import (
	"fmt"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// logIn gives a shell the host name $1, and empty folders of its own wherever the tutorial or carom writes.
const logIn = `hostname "$1"
mount --no-mtab -t bpf bpf /sys/fs/bpf
for folder in /usr/local/bin /run /etc; do mount --no-mtab -t tmpfs -o mode=755 tmpfs $folder; done
exec bash`

// standIns replace the two commands that need a network. The hosts' homes are named by their addresses.
const standIns = `go() { [ "$*" = "install github.com/carom-dpr/carom/examples/carom@latest" ] && cp "$BUILT" "$GOBIN/carom"; }
scp() { local to=${3#root@}; cp "$1" "$2" "../${to%:}/"; }`

// A terminal is a shell on one of the tutorial's machines. Its jobs end with it.
type terminal struct {
	*host
	shell    *lab.Process
	keyboard io.Writer
}

// openTerminal adds a machine to the lab, with a home in the folder homes.
func openTerminal(t *testing.T, l *lab.Lab, homes, name, addr string) *terminal {
	h := addMachine(t, l, name, port(lab.LAN, addr+"/24"))
	require.NoError(t, h.AddRoute(netip.MustParsePrefix("0.0.0.0/0"), netip.MustParseAddr("192.0.2.1")))
	term := h.openShell(filepath.Join(homes, addr))
	term.mustEnter(standIns)
	return term
}

// openShell logs in as root. $BUILT is the path of the command carom.
func (m machine) openShell(home string) *terminal {
	built, err := buildCommand()
	require.NoError(m.t, err)
	cmd := exec.Command("unshare", "--mount-proc", "--uts", "--pid", "--kill-child", "sh", "-ec", logIn, "sh", m.Name())
	cmd.Dir = home
	cmd.Env = []string{"PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=" + home, "BUILT=" + built}
	require.NoError(m.t, os.MkdirAll(home, 0o700))
	keyboard, err := cmd.StdinPipe()
	require.NoError(m.t, err)
	return &terminal{host: &host{machine: m}, shell: m.SpawnForTest(m.t, cmd), keyboard: keyboard}
}

// enter types a command, and returns its output and whether it has succeeded.
func (term *terminal) enter(command string) (output string, ok bool) {
	term.t.Helper()
	earlier := len(term.shell.Output())
	_, err := fmt.Fprintf(term.keyboard, "{ %s\n} </dev/null; echo \"<status $?>\"\n", command)
	require.NoError(term.t, err, term.shell.Output())
	ending := regexp.MustCompile(`(?s)(.*)<status (\d+)>\n`)
	hasEnded := func() bool { return term.shell.HasEnded() || ending.MatchString(term.shell.Output()[earlier:]) }
	require.Eventually(term.t, hasEnded, waitLimit, 10*time.Millisecond, "%s: %s", term.Name(), command)
	m := ending.FindStringSubmatch(term.shell.Output()[earlier:])
	require.NotNil(term.t, m, "the shell of %s has ended: %s", term.Name(), term.shell.Output())
	return m[1], m[2] == "0"
}

func (term *terminal) mustEnter(command string) {
	term.t.Helper()
	out, ok := term.enter(command)
	require.True(term.t, ok, "%s: %s\n%s", term.Name(), command, out)
}

// awaitOutput repeats a command until it prints what the tutorial shows, as a reader does who was too quick.
func (term *terminal) awaitOutput(command, shown string) {
	term.t.Helper()
	await(term.t, fmt.Sprintf("%s prints on %s\n%s", command, term.Name(), shown), func() (string, bool) {
		out, ok := term.enter(command)
		return out, ok && withoutFigures(out) == withoutFigures(shown)
	})
}

// withoutFigures removes the counts, ports and times from a text, and keeps the hosts' names and addresses.
func withoutFigures(text string) string {
	text = regexp.MustCompile(`\b\d[\w.]*`).ReplaceAllStringFunc(text, func(figure string) string {
		if _, err := netip.ParseAddr(figure); err == nil {
			return figure
		}
		return "0"
	})
	text = regexp.MustCompile(`; the open connections decided[^.]*`).ReplaceAllString(text, "") // if the download seems idle
	return strings.Join(strings.Fields(strings.ReplaceAll(text, "connections", "connection")), " ")
}

// The commands of docs/TUTORIAL.md run as they are written, and print what it shows.
func TestTutorial(t *testing.T) {
	lab.Require(t)
	for _, program := range []string{"unshare", "bash", "busybox", "curl", "openssl"} {
		skip.Without(t, program)
	}
	t.Parallel()
	homes := t.TempDir()
	l := lab.NewForTest(t)
	addMachine(t, l, "gateway", port(lab.LAN, "192.0.2.1/24"))
	client := openTerminal(t, l, homes, "client", "192.0.2.9")
	h1 := openTerminal(t, l, homes, "h1", "192.0.2.11")
	h2 := openTerminal(t, l, homes, "h2", "192.0.2.12")
	prompts := map[string][]*terminal{"client$": {client}, "h1#": {h1}, "both#": {h1, h2}}

	text := readFile(t, "../../../docs/TUTORIAL.md")
	// In a block, the lines after a command are its output, up to the next prompt or the end.
	steps := regexp.MustCompile("(?m)^(\\w+[$#]) (.*)\n((?:[^`$#\n]+\n)*)").FindAllStringSubmatch(text, -1)
	var answers []string // to the requests that have dialled h1
	for _, step := range steps {
		prompt, command, shown := step[1], step[2], step[3]
		require.Contains(t, prompts, prompt)
		for _, term := range prompts[prompt] {
			switch {
			case shown != "":
				term.awaitOutput(command, shown)
			case term == client && strings.HasSuffix(command, "&"):
				// A reader takes seconds between two commands, so the download meets no other request.
				h1.awaitMetric(`carom_connections{service="web"}`, 0)
				term.mustEnter(command)
				h1.awaitMetric(`carom_connections{service="web"}`, 1)
			default:
				term.mustEnter(command)
			}
		}
		if command == "curl -s http://192.0.2.11:8000/" {
			answers = append(answers, strings.TrimSpace(shown))
		}
	}
	require.Equal(t, []string{"h1", "h2"}, answers, "h1 serves a request, and redirects one")
}
