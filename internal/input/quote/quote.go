// Package quote keeps text from being executed: by the terminal that shows it, or by the shell into which an operator
// pastes a suggested command.
package quote

import (
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode"
)

// Text returns text that cannot control a terminal, such as a server's reply. Newlines stay, and a tab becomes a space.
// Other control characters are spelled as in JSON, such as \u001b, so encoded JSON keeps its meaning.
func Text(text string) string {
	var b strings.Builder
	for _, r := range text {
		switch {
		case r == '\n':
			b.WriteByte('\n')
		case r == '\t':
			b.WriteByte(' ')
		case unicode.In(r, unicode.Cc, unicode.Bidi_Control, unicode.Zl, unicode.Zp):
			fmt.Fprintf(&b, `\u%04x`, r)
		default:
			b.WriteRune(r) // Invalid UTF-8 becomes U+FFFD.
		}
	}
	return b.String()
}

// Writer returns a writer that applies [Text]. Each write must consist of whole characters.
func Writer(to io.Writer) io.Writer { return writer{to} }

type writer struct{ to io.Writer }

func (w writer) Write(b []byte) (int, error) {
	if _, err := io.WriteString(w.to, Text(string(b))); err != nil {
		return 0, err
	}
	return len(b), nil
}

var plainWord = regexp.MustCompile(`^[\w@%+:,./-]+$`)

// Word returns a name as one word of a POSIX shell, for a suggested command. It adds quotes only if they are needed.
func Word(name string) string {
	if plainWord.MatchString(name) {
		return name
	}
	return "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
}
