package treelint

import (
	"encoding/json"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// allowed has all that the root module may require directly, with the reason. Each requirement is a minimum version for
// every importer, even of package lb, and even if only a test needs it. So a module that breaks its API between versions,
// as gVisor does, belongs into a nested module.
var allowed = map[string]string{
	"github.com/coreos/go-systemd/v22":    promisesItsAPI,
	"github.com/dchest/siphash":           promisesItsAPI,
	"github.com/google/gopacket":          promisesItsAPI,
	"github.com/mdlayher/ndp":             promisesItsAPI,
	"github.com/mdlayher/packet":          promisesItsAPI,
	"github.com/miekg/dns":                promisesItsAPI,
	"github.com/prometheus/client_golang": promisesItsAPI,
	"github.com/spf13/cobra":              promisesItsAPI,
	"github.com/spf13/pflag":              promisesItsAPI,
	"github.com/stretchr/testify":         promisesItsAPI,
	"github.com/vishvananda/netlink":      promisesItsAPI,
	"go.uber.org/goleak":                  promisesItsAPI,
	"go.yaml.in/yaml/v4":                  promisesItsAPI,
	"pgregory.net/rapid":                  promisesItsAPI,

	"golang.org/x/net":  onlyGrows,
	"golang.org/x/sys":  onlyGrows,
	"golang.org/x/time": onlyGrows,

	"github.com/cilium/ebpf":          "the BPF datapath cannot do without it",
	"github.com/google/nftables":      "no datapath can do without it",
	"github.com/ti-mo/conntrack":      "no datapath can do without it",
	"github.com/hashicorp/memberlist": "it is the gossip of the library",
	"github.com/mdlayher/arp":         "takeovers need it, and it is small and finished",
	"github.com/songgao/water":        "it has not changed since 2020",
	"github.com/vishvananda/netns":    "netlink requires it anyway",
	"gonum.org/v1/gonum":              "the library's forecasts need it, and it deprecates before it removes",
	"gonum.org/v1/plot":               "it follows gonum's rules, and the simulator and the bench draw with it",
}

const (
	promisesItsAPI = "its major version promises its API"
	onlyGrows      = "the Go team keeps it compatible"
)

// unstable has the modules that must not come in through others, either.
var unstable = patterns{"gvisor.dev/...", "golang.org/x/exp/...", "k8s.io/..."}

// A modFile is what "go mod edit" or "go work edit" says about a file.
type modFile struct {
	Go      string
	Module  struct{ Path string }
	Require []struct {
		Path, Version string
		Indirect      bool
	}
	Replace []struct{}
	Use     []struct{ DiskPath string }
}

// readModFile reads a go.mod or a go.work of the tree.
func readModFile(t *testing.T, name string) (f modFile) {
	t.Helper()
	read(t, name) // go test repeats a test only if a file that it has read has changed
	cmd := exec.Command("go", strings.TrimPrefix(path.Ext(name), "."), "edit", "-json", filepath.Join(root, name))
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(out, &f))
	return f
}

// listNestedModules returns the folders of all modules but the root's.
func listNestedModules(t *testing.T) (folders []string) {
	for _, file := range listFiles(t, os.DirFS(root), topNames(t)) {
		if folder, ok := strings.CutSuffix(file, "/go.mod"); ok {
			folders = append(folders, folder)
		}
	}
	require.NotEmpty(t, folders)
	return folders
}

func TestTheLibraryAsksLittleOfImporters(t *testing.T) {
	library := readModFile(t, "go.mod")
	require.Equal(t, "1.27.0", library.Go, "go get would raise each importer's go line")
	require.Empty(t, library.Replace, "go install refuses a module with replace")
	var direct []string
	for _, r := range library.Require {
		require.False(t, unstable.match(r.Path), "go.mod requires %s: move what needs it into a nested module", r.Path)
		if !r.Indirect {
			direct = append(direct, r.Path)
		}
	}
	require.ElementsMatch(t, slices.Collect(maps.Keys(allowed)), direct, "the table allowed, and what go.mod requires")
}

// A workspace takes the highest version that any of its modules requires. So the tests would run with other versions than
// the library's importers get, and Kubernetes with others than were tested.
func TestNestedModulesFollow(t *testing.T) {
	versions := make(map[string]string)
	for _, r := range readModFile(t, "go.mod").Require {
		versions[r.Path] = r.Version
	}
	module, releases := modulePath(t), make(map[string]bool)
	for _, folder := range listNestedModules(t) {
		for _, r := range readModFile(t, folder+"/go.mod").Require {
			if matches(module+"/...", r.Path) {
				releases[r.Version] = true
			} else if want, ok := versions[r.Path]; ok && r.Version != want {
				t.Errorf("%s/go.mod has %s %s, but the root has %s: give both the same, and run go mod tidy", folder, r.Path, r.Version, want)
			}
		}
	}
	require.Len(t, releases, 1, "all modules require the same release of each other")
}

// "go test work" would silently leave out a module that go.work lacks.
func TestEachModuleHasAWorkspace(t *testing.T) {
	var used []string
	for _, use := range readModFile(t, "go.work").Use {
		used = append(used, path.Clean(use.DiskPath))
	}
	for _, folder := range listNestedModules(t) {
		if !slices.Contains(used, folder) {
			require.FileExists(t, filepath.Join(root, folder, "go.work"), "add %s to the go.work of the root", folder)
		}
	}
}
