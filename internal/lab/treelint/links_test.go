package treelint

import (
	"bytes"
	"cmp"
	"fmt"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

// The links of the pages work. So do the pointers to pages and headings in all other files, as in messages and comments.
func TestLinksWork(t *testing.T) {
	tree := os.DirFS(root)
	files := slices.DeleteFunc(listFiles(t, tree, topNames(t)), func(file string) bool {
		return notProse.MatchString(file) || path.Dir(file) == self
	})
	report(t, findDeadLinks(t, tree, files))
}

var (
	markdownLink = regexp.MustCompile(`\]\(([^)#:]*)(?:#([^)]*))?\)`)
	// pointer matches a page's name outside of Markdown. It may have an anchor, or a heading in quotes before or after it.
	pointer = regexp.MustCompile(`(?:"(?P<before>[A-Z][^"\\\n]*)\\?" (?:in|of) )?(?P<folder>docs/)?\b(?P<page>[A-Z]+\.md)\b` +
		`(?:#(?P<anchor>[\w-]+)|(?:,| under) \\?"(?P<after>[A-Z][^"\\\n]*)\\?")?`)

	fencedCode  = regexp.MustCompile("(?ms)^```.*?^```")
	heading     = regexp.MustCompile(`(?m)^#+ (.*)`)
	htmlAnchor  = regexp.MustCompile(`<a (?:id|name)="([^"]+)"`)
	punctuation = regexp.MustCompile(`[^\pL\pN_ -]`)
)

// anchorOf returns the anchor that GitHub gives a heading.
func anchorOf(title string) string {
	title = markdownLink.ReplaceAllString(title, "")
	return strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(title), ""), " ", "-")
}

// listAnchors returns the anchors of a page. Headings that are alike get numbers, from the second on.
func listAnchors(page string) (anchors []string) {
	page = fencedCode.ReplaceAllString(page, "")
	seen := make(map[string]int)
	for _, match := range heading.FindAllStringSubmatch(page, -1) {
		anchor := anchorOf(match[1])
		if seen[anchor]++; seen[anchor] > 1 {
			anchor = fmt.Sprint(anchor, "-", seen[anchor]-1)
		}
		anchors = append(anchors, anchor)
	}
	for _, match := range htmlAnchor.FindAllStringSubmatch(page, -1) {
		anchors = append(anchors, match[1])
	}
	return anchors
}

// A link leads to a path from the top of the tree. Its anchor may be empty.
type link struct{ target, anchor string }

func (l link) works(tree fs.FS) bool {
	if l.anchor == "" {
		_, err := fs.Stat(tree, l.target)
		return err == nil
	}
	page, err := fs.ReadFile(tree, l.target)
	return err == nil && slices.Contains(listAnchors(string(page)), l.anchor)
}

// listLinks returns the links in a line of a page.
func listLinks(page, line string) (links []link) {
	for _, match := range markdownLink.FindAllStringSubmatch(line, -1) {
		target := page
		if match[1] != "" {
			target = path.Join(path.Dir(page), match[1])
		}
		links = append(links, link{target, match[2]})
	}
	return links
}

// listPointers returns the pointers in a line of any other file. A page without a folder is at the top, or else in docs.
func listPointers(tree fs.FS, line string) (links []link) {
	for _, match := range pointer.FindAllStringSubmatch(line, -1) {
		group := func(name string) string { return match[pointer.SubexpIndex(name)] }
		l := link{target: group("page")}
		if group("folder") != "" || !l.works(tree) {
			l.target = "docs/" + l.target
		}
		l.anchor = cmp.Or(group("anchor"), anchorOf(group("before")), anchorOf(group("after")))
		links = append(links, l)
	}
	return links
}

// findDeadLinks returns a complaint for each link or pointer in the files that leads nowhere.
func findDeadLinks(t *testing.T, tree fs.FS, files []string) (complaints []string) {
	t.Helper()
	for _, file := range files {
		content, err := fs.ReadFile(tree, file)
		require.NoError(t, err)
		isBinary, isPage := bytes.IndexByte(content, 0) >= 0, path.Ext(file) == ".md"
		if isBinary || !isPage && !bytes.Contains(content, []byte(".md")) {
			continue
		}
		for i, line := range strings.Split(string(content), "\n") {
			var links []link
			if isPage {
				links = listLinks(file, line)
			} else if strings.Contains(line, ".md") { // the pattern is too slow for the whole tree
				links = listPointers(tree, line)
			}
			for _, l := range links {
				if !l.works(tree) {
					complaints = append(complaints, fmt.Sprintf("%s:%d: %s does not exist", file, i+1, strings.TrimSuffix(l.target+"#"+l.anchor, "#")))
				}
			}
		}
	}
	return complaints
}

// Each case adds one file to a small tree. It has links that work, and after "but not" one that does not.
func TestDeadLinksAreFound(t *testing.T) {
	const page = "# HTTP/3, and `max_flows`\n## Times\n## Times\n<a id=\"key\"></a>\n```\n# comment\n```\n"
	for _, tt := range []struct{ name, file, text, want string }{
		{"files", "docs/B.md", "[a](A.md) [b](../TOP.md) [c](https://example.org/C.md) but not [d](TOP.md)", "docs/TOP.md"},
		{"headings", "B.md", "[a](docs/A.md#http3-and-max_flows) [b](docs/A.md#key) but not [c](docs/A.md#comment)", "docs/A.md#comment"},
		{"equal headings", "docs/B.md", "[a](A.md#times-1) but not [b](A.md#times-2)", "docs/A.md#times-2"},
		{"the same page", "B.md", "[a](#own) but not [b](#times)\n# Own", "B.md#times"},
		{"a message", "a.go", `fail("see docs/A.md, A.md or TOP.md, but not docs/TOP.md")`, "docs/TOP.md"},
		{"an anchor in a script", "run", "# docs/A.md#times but not docs/A.md#ports", "docs/A.md#ports"},
		{"a heading before its page", "a.go", `// "Times" in docs/A.md but not "Ports" in docs/A.md`, "docs/A.md#ports"},
		{"a heading after its page", "a.go", `fail("A.md, \"Times\" but not A.md under \"Ports\"")`, "docs/A.md#ports"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			tree := fstest.MapFS{"TOP.md": {}, "docs/A.md": {Data: []byte(page)}, tt.file: {Data: []byte(tt.text)}}
			require.Equal(t, []string{tt.file + ":1: " + tt.want + " does not exist"}, findDeadLinks(t, tree, []string{tt.file}))
		})
	}
}
