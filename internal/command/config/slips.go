package config

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v4"
)

// A slip is a mistake in a file's characters, as from pasting. YAML then either fails with an error that does not name
// the cause, or reads something else than the writer sees.
type slip struct {
	line   int
	advice string // the cause and the remedy; it quotes nothing, since the line may have a secret
}

// oddSpaces are the characters that look like a space or like nothing, but that YAML takes for letters.
const oddSpaces = `[\x{a0}\x{1680}\x{2000}-\x{200b}\x{202f}\x{205f}\x{2060}\x{3000}\x{feff}]`

var (
	oddSpace     = regexp.MustCompile(oddSpaces)
	bareOddSpace = regexp.MustCompile(`^[^#"']*?(` + oddSpaces + `)`)
	indentingTab = regexp.MustCompile(`^[ -]*\t`)
	fence        = regexp.MustCompile("^\\s*(```|~~~)")
	curlyQuote   = regexp.MustCompile(`^[“”„‘’]`)
)

// splitLines returns the characters of each line, since YAML counts its columns in these.
func splitLines(text []byte) (lines [][]rune) {
	for line := range strings.Lines(strings.TrimPrefix(string(text), "\ufeff")) {
		lines = append(lines, []rune(line))
	}
	return lines
}

func describeOddSpace(space string) string {
	return fmt.Sprintf("a no-break space or another invisible character (%U) is no space to YAML: "+
		"type a plain space in its place, or remove it", []rune(space)[0])
}

// explainSyntaxError returns the slip that has caused a syntax error in a line, or nil. YAML may stumble only some lines
// after the slip.
func explainSyntaxError(lines [][]rune, broken int) *slip {
	for i, chars := range lines[:min(broken, len(lines))] {
		line := string(chars)
		switch odd := bareOddSpace.FindStringSubmatch(line); {
		case fence.MatchString(line):
			return &slip{i + 1, "this is the fence of a code block in Markdown: remove this line, and keep only the YAML"}
		case odd != nil:
			return &slip{i + 1, describeOddSpace(odd[1])}
		case i+1 == broken && indentingTab.MatchString(line):
			return &slip{i + 1, "the indentation has a tab, which YAML forbids: indent with spaces"}
		}
	}
	return nil
}

// findSlip returns the first slip in valid YAML, or nil. Comments and quoted values may have any character.
func findSlip(lines [][]rune, n *yaml.Node) *slip {
	for _, child := range n.Content {
		if found := findSlip(lines, child); found != nil {
			return found
		}
	}
	if n.Kind != yaml.ScalarNode {
		return nil
	}
	isPlain := n.Style == 0
	switch odd := oddSpace.FindString(n.Value); {
	case isPlain && odd != "":
		return &slip{cmp.Or(findLineWith(lines, n.Line, odd), n.Line), describeOddSpace(odd)}
	case isPlain && curlyQuote.MatchString(n.Value):
		return &slip{n.Line, `typographic quotes would be part of the value: type plain ones, " or '`}
	case hasOwnTag(lines, n):
		return &slip{n.Line, "YAML drops a word that begins with !, and it negates nothing: remove it, or put the value in quotes"}
	}
	return nil
}

// findLineWith returns the number of the first line from start on that has a text, or 0. A value may span several lines.
func findLineWith(lines [][]rune, start int, text string) int {
	for line := start; line <= len(lines); line++ {
		if strings.Contains(string(lines[line-1]), text) {
			return line
		}
	}
	return 0
}

// hasOwnTag reports whether a value has a tag that is none of YAML's, such as !!str. It reads the line, since the library
// leaves no trace of a lone !, as in "check: ! /bin/is-replica".
func hasOwnTag(lines [][]rune, n *yaml.Node) bool {
	if n.Line > len(lines) || n.Column > len(lines[n.Line-1]) {
		return false
	}
	rest := lines[n.Line-1][n.Column-1:]
	isStandard := len(rest) > 1 && rest[1] == '!'
	return rest[0] == '!' && !isStandard
}
