package treelint

import (
	"fmt"
	"go/token"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// Comments and documents name only what exists, as far as referenceKinds can tell a name from prose. A single word in a
// comment is not checked unless it is a doc link, and neither are the names in other modules.
func TestReferencesResolve(t *testing.T) {
	skip.Long(t, "it reads the whole tree")
	report(t, readIndex(t, os.DirFS(root), modulePath(t), topNames(t)).findBroken())
}

// notOurs lists what looks like a reference to this tree, and is none. A package or a variable stands for all exported
// names after its dot.
var notOurs = []string{
	// Files of Linux.
	"include/net/tcp_states.h", "ip_vs_nq.c", "ip_vs_sed.c", "linux/pkt_cls.h", "nf_conntrack_tcp.h", "posix-timers.h",
	// Names in Kubernetes.
	"ExternalIP", "healthCheckNodePort", "hostPort", "loadBalancerIP",
	// Options of systemd.
	"LogRateLimitBurst", "PrivateUsers", "ProcSubset", "SocketBindDeny",
	// Fields of "go list", gRPC and pgx.
	"TestGoFiles", "MaxConnectionAge", "MaxConnLifetime",
	// Packages that only the documents' examples import, and a product.
	"fasthttp", "grpc", "h2c", "http3", "insecure", "keepalive", "netutil", "pgxpool", "Socket.IO",
	// A placeholder.
	"examples/NAME",
	// Variables in examples.
	"app", "client.Get", "cluster.Close", "cluster.Table", "cluster.Watch", "conn", "ctx", "device", "engine", "fallback.Pick", "idleSince",
	"inFlight", "network.Close", "pool", "router.Run", "server",
}

func isNotOurs(reference string) bool {
	qualifier, name, _ := strings.Cut(reference, ".")
	if token.IsExported(name) && slices.Contains(notOurs, qualifier) {
		return true
	}
	return slices.Contains(notOurs, reference)
}

// A referenceKind is one way in which texts name things.
type referenceKind struct {
	// extensions are those of the files in which it is looked for; nil means all files.
	extensions []string
	// pattern has the reference as its first group.
	pattern *regexp.Regexp
	// resolves gets the package whose comment has the reference, or nil outside of Go.
	resolves func(x *index, from *declarations, reference string) bool
}

var sourcesAndDocuments = []string{".go", ".c", ".h", ".md"}

var referenceKinds = []referenceKind{
	{ // a path from the top of the tree, such as internal/lab/treelint
		pattern:  regexp.MustCompile(`(?:^|[^\w/.-]|\./|carom-dpr/carom/)((?:\.ci|internal|dpr|lb|loadinfo|examples|docs)(?:/[\w-]+)+(?:\.[a-z]+\b)?\*?)`),
		resolves: (*index).resolvesPath,
	},
	{ // a source file or a document, such as index_test.go, but not the system's headers in angle brackets
		extensions: sourcesAndDocuments,
		pattern:    regexp.MustCompile(`(?:^|[^\w/.*<-])((?:[\w-]+/)*[a-zA-Z][\w-]*\.(?:go|c|h|md))\b`),
		resolves:   (*index).resolvesPath,
	},
	{ // a test, perhaps with a row of package endtoend; in a script, go test would silently run none
		pattern:  regexp.MustCompile(`\b((?:Test|Fuzz|Benchmark)[A-Z]\w+(?:/[a-z][\w-]+)?)`),
		resolves: (*index).resolvesTest,
	},
	{ // a name with its package or its type, such as dpr.Engine or Engine.Tick
		extensions: sourcesAndDocuments,
		pattern:    regexp.MustCompile(`(?:^|[^\w.)\]>-])([a-zA-Z]\w*(?:\.[a-zA-Z]\w*)+)`),
		resolves:   (*index).resolvesQualified,
	},
	{ // a doc link, which is a name in square brackets
		extensions: []string{".go"},
		pattern:    regexp.MustCompile(`(?:^|[\s(])\[\*?((?:[a-z]\w*\.)?[A-Z]\w*(?:\.\w+)?)\]`),
		resolves:   (*index).resolvesLink,
	},
	{ // a word in code font whose capitals show that it is an identifier
		extensions: []string{".md"},
		pattern:    regexp.MustCompile("`([A-Z][a-z]\\w*|[a-z]+[A-Z]\\w*)(?:\\(\\))?`"),
		resolves:   (*index).resolvesWord,
	},
	{ // a package, as in "see package dpr", but not "this package has"
		extensions: sourcesAndDocuments,
		pattern:    regexp.MustCompile("(?:^|[.,:;]\\s|\\(|\\b(?:[Ss]ee|of|in|by|to|from|for|and|as|with)\\s)[Pp]ackage\\s`?([a-z][a-z/]*)"),
		resolves:   (*index).resolvesPackage,
	},
}

// findBroken returns a line for each reference to something that does not exist.
func (x *index) findBroken() (lines []string) {
	for _, text := range x.texts {
		for _, kind := range referenceKinds {
			if kind.extensions == nil || slices.Contains(kind.extensions, path.Ext(text.file)) {
				lines = append(lines, x.findBrokenOfKind(text, kind)...)
			}
		}
	}
	slices.Sort(lines)
	return slices.Compact(lines) // a reference may be of two kinds
}

func (x *index) findBrokenOfKind(text text, kind referenceKind) (lines []string) {
	var from *declarations
	if path.Ext(text.file) == ".go" {
		from = x.packages[path.Dir(text.file)]
	}
	for _, match := range kind.pattern.FindAllStringSubmatchIndex(text.body, -1) {
		start, end := match[2], match[3]
		reference := text.body[start:end]
		if isNotOurs(reference) || kind.resolves(x, from, reference) {
			continue
		}
		line := text.line + strings.Count(text.body[:start], "\n")
		lines = append(lines, fmt.Sprintf("%s:%d: %s does not exist: correct it, or add it to notOurs", text.file, line, reference))
	}
	return lines
}

func (x *index) resolvesPath(_ *declarations, name string) bool {
	if isPattern := strings.HasSuffix(name, "*"); isPattern {
		name = path.Dir(name)
	}
	return x.paths[name]
}

func (x *index) resolvesTest(_ *declarations, name string) bool {
	test, row, hasRow := strings.Cut(name, "/")
	if hasRow && !x.rows[row] {
		return false
	}
	return x.anyDeclares(x.allPackages(), test)
}

// resolvesQualified resolves words with dots between them. Many are no Go names, such as those of files and hosts, and
// pass.
func (x *index) resolvesQualified(from *declarations, name string) bool {
	first, rest, _ := strings.Cut(name, ".")
	isOwnType := from != nil && from.members[first] != nil
	switch {
	case x.paths[name]:
		return true
	case token.IsExported(first) && isOwnType:
		return x.declares(from, name)
	case token.IsExported(first):
		owners := x.packagesWithType(first)
		if len(owners) == 0 { // a field, or a type of another module
			return x.identifiers[first] || !token.IsExported(rest)
		}
		return x.anyDeclares(owners, name)
	case token.IsExported(rest):
		return x.resolvesInPackage(from, first, rest)
	case isOwnType:
		return x.declares(from, name)
	}
	return true
}

// resolvesInPackage resolves an exported name after a qualifier in lower case. The names in other modules are not
// known, and neither are the types of variables, so for these only the qualifier has to exist.
func (x *index) resolvesInPackage(from *declarations, qualifier, name string) bool {
	if from != nil && from.foreign[qualifier] {
		return true
	}
	// A package that declares nothing only describes its folder. In a text, its name is a variable's.
	packages := slices.DeleteFunc(x.packagesNamed(qualifier), func(pkg *declarations) bool { return len(pkg.topLevel) == 0 })
	if len(packages) > 0 {
		return x.anyDeclares(packages, name)
	}
	if from != nil && from.identifiers[qualifier] {
		return true
	}
	isShortVariable := len(qualifier) <= 2 // such as the n of the documents' examples
	return isShortVariable || x.foreign[qualifier]
}

// resolvesLink is stricter than resolvesQualified, which sees the same words: a link cannot begin with a variable, or
// with a type of another package.
func (x *index) resolvesLink(from *declarations, name string) bool {
	if token.IsExported(name) {
		return x.declares(from, name)
	}
	qualifier, _, _ := strings.Cut(name, ".")
	return x.resolvesPackage(from, qualifier)
}

func (x *index) resolvesWord(_ *declarations, name string) bool {
	return x.identifiers[name] || x.words[name]
}

func (x *index) resolvesPackage(_ *declarations, name string) bool {
	name = path.Base(name)
	return x.foreign[name] || len(x.packagesNamed(name)) > 0
}

// Each case adds one file to a small tree. It has references that resolve, and after "but not" those that do not.
func TestBrokenReferencesAreFound(t *testing.T) {
	tests := []struct {
		name, file, text string
		want             []string
	}{
		{"paths", ".ci/run", "./internal/shape internal/shape/*.go but not ./internal/gone", []string{"internal/gone"}},
		{"files", "docs/A.md", "shape/shape.go and <linux/bpf.h> but not gone.go, or lb/shape.go", []string{"gone.go", "lb/shape.go"}},
		{"tests", "docs/A.md", "TestArea/one-row but not TestGone, or TestArea/no-row", []string{"TestArea/no-row", "TestGone"}},
		{
			"names in a package", "docs/A.md", "shape.Box.Width, time.Second and example.org but not shape.Gone, shape.Box.Gone, or gone.Box",
			[]string{"gone.Box", "shape.Box.Gone", "shape.Gone"},
		},
		{"members", "dpr/a.h", "/* Box.Area, and Box.Name from what it embeds, but not Box.Gone */", []string{"Box.Gone"}},
		{"a type that is gone", "docs/A.md", "Width.Seconds but not Gone.Method", []string{"Gone.Method"}},
		{"variables", "docs/A.md", "n.Any but not label.Any, which a package could have been called", []string{"label.Any"}},
		{"tests in scripts", ".ci/run", "go test -run TestArea but not -run '^TestGone$'", []string{"TestGone"}},
		{"files named like variables", "docs/A.md", "server.Serve but not server.go", []string{"server.go"}},
		{"a program that was built in the tree", "examples/x/x", "\x7fELF\x00 internal/poll", nil},
		{"private members", "internal/shape/a.go", "package shape // label.text but not label.gone", []string{"label.gone"}},
		{"the own type comes first", "dpr/a.go", "package dpr; type Box struct{ Depth int } // Box.Depth but not Box.Width", []string{"Box.Width"}},
		{
			"doc links", "dpr/a.go", "package dpr; var Own, v int // [Own], [*shape.Box] and v.Any but not [Box], or [v.Other]",
			[]string{"Box", "v.Other"},
		},
		{"words", "docs/A.md", "`Width` and `plain` but not `Gone`, or `longGone()`", []string{"Gone", "longGone"}},
		{"packages", "dpr/a.go", "package dpr // This package has none; see package shape, but not in package gone.", []string{"gone"}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			tree := fstest.MapFS{
				"internal/shape/shape.go": {Data: []byte(`package shape
					import "time"
					type Box struct { label; Width time.Duration }
					func (*Box) Area() {}
					type label struct { Name, text string }`)},
				"internal/lab/endtoend/endtoend_test.go": {Data: []byte(`package endtoend
					func TestArea() { _ = row{name: "one-row"} }`)},
				tt.file: {Data: []byte(tt.text)},
			}
			var broken []string
			for _, line := range readIndex(t, tree, "example.com/m", []string{".ci", "docs", "dpr", "examples", "internal"}).findBroken() {
				place, rest, _ := strings.Cut(line, " ")
				require.Equal(t, tt.file+":1:", place)
				broken = append(broken, strings.Fields(rest)[0])
			}
			require.Equal(t, tt.want, broken)
		})
	}
}
