package treelint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"regexp"
	"slices"
	"testing"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// goName matches a setting's name in Go within a sentence. An error may only begin with one; see package setting.
var goName = regexp.MustCompile(`[a-z,] (Addrs?|AliasPrefixes|Cluster|Datapath|Interfaces?|Keys|MaxFlows|` +
	`NoPin|NoTakeover|[Nn]ode\.[A-Z]\w+|Pin|Peers|ReportPort|SYNRate|Services|TakeoverLimit|TunnelPort)\b`)

// What a router tells its operator names settings as the configuration file does.
func TestAdviceNamesTheFilesSettings(t *testing.T) {
	skip.Long(t, "it reads the whole tree")
	routers := []string{"./dpr/node", "./internal/node/supervisor", "./internal/node/controlplane", "./internal/node/controlplane/pickers", "./internal/node/controlplane/userfunc", "./internal/node/spec", "./internal/platform/native", "./internal/datapath/bpf", "./loadinfo", "./internal/eligibility", "./internal/linux/network", "./internal/datapath/userspace", "./internal/command", "./internal/command/config", "./internal/command/daemon", "./internal/command/client", "./internal/inspect", "./internal/inspect/doctor"}
	eachFile(t, parser.SkipObjectResolution, func(pkg string, f *ast.File) {
		if !slices.Contains(routers, pkg) {
			return
		}
		ast.Inspect(f, func(n ast.Node) bool {
			if text, ok := n.(*ast.BasicLit); ok && text.Kind == token.STRING && goName.MatchString(text.Value) {
				t.Error(pkg + ": " + text.Value + " must name the setting as carom.yaml does")
			}
			return true
		})
	})
}
