// Package setting has the error for a field of a configuration, so that a program can find the field's
// place in its own file without reading the error's text.
//
// Only the field at fault has its Go name. Where the text of an error or a log line advises another
// setting, it spells it as the command's file does, such as max_flows: programmers can guess MaxFlows,
// but operators cannot guess that ForwardingMode is path.
package setting

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
)

// An Error says what is wrong with a field. Other programs see it as a node.FieldError.
type Error struct {
	field string
	err   error
}

// Error returns the path of the field, followed by what is wrong with it.
func (e *Error) Error() string { return e.field + " " + e.err.Error() }

// Field returns the field's path in Go, such as Services[0].Addrs[1].
func (e *Error) Field() string { return e.field }

// Unwrap returns the rest of a sentence that begins with the field, such as "is 0: give a port".
func (e *Error) Unwrap() error { return e.err }

// Errorf returns an Error. The format is that of fmt.Errorf, and the text is filtered by [HideKeys].
func Errorf(field, format string, args ...any) error {
	return &Error{field, HideKeys(fmt.Errorf(format, args...))}
}

var keyDigits = regexp.MustCompile(`[0-9A-Fa-f]{32,}`)

// HideKeysIn replaces every run of 32 or more hexadecimal digits in a text that quotes a setting. Such a run may be a key
// in the wrong place, and errors end up in logs.
func HideKeysIn(text string) string { return keyDigits.ReplaceAllString(text, "[hidden]") }

// HideKeys wraps an error, so that its text is filtered by [HideKeysIn].
func HideKeys(err error) error { return withoutKeys{err} }

type withoutKeys struct{ err error }

func (e withoutKeys) Error() string { return HideKeysIn(e.err.Error()) }
func (e withoutKeys) Unwrap() error { return e.err }

// Item returns the path of an item of a list.
func Item(list string, i int) string { return fmt.Sprintf("%s[%d]", list, i) }

// Within returns an Error for a struct's field, from the error of that struct's own validation.
func Within(field string, err error) error {
	if inner, ok := err.(*Error); ok {
		return &Error{field + "." + inner.field, inner.err}
	}
	return Errorf(field, "cannot be used: %w", err)
}

// packageNames are those whose names begin errors. They mean nothing to an operator.
var packageNames = []string{"node", "dpr", "loadinfo", "bpf", "tun", "gue", "gossip"}

// StripPackageNames removes the names of packages from the text of an error.
func StripPackageNames(text string) string {
	lines := strings.Split(text, "\n")
	for i, line := range lines {
		parts := slices.DeleteFunc(strings.Split(line, ": "), func(part string) bool { return slices.Contains(packageNames, part) })
		lines[i] = strings.Join(parts, ": ")
	}
	return strings.Join(lines, "\n")
}

// HowToLoad says how a host gets a feature of Linux, from the name of its module and of its configuration option.
func HowToLoad(module, option string) string {
	return fmt.Sprintf("load the kernel's module (modprobe %s), or use a kernel with %s", module, option)
}

// HowToGetPacketSockets is the remedy if opening a packet socket fails with EAFNOSUPPORT. systemd's
// RestrictAddressFamilies causes that error, too.
var HowToGetPacketSockets = HowToLoad("af_packet", "CONFIG_PACKET") + ", and let the service use AF_PACKET"

// HowToGet says how this process can get capabilities that it lacks, such as "CAP_NET_ADMIN". Root lacks one only if a
// container or a service manager has taken it away.
func HowToGet(capabilities ...string) string {
	names := strings.Join(capabilities, ", ")
	if os.Geteuid() != 0 {
		return "run as root or with " + names
	}
	flags := strings.ReplaceAll(strings.Join(capabilities, " "), "CAP_", "--cap-add=")
	return fmt.Sprintf("give its container or service %s (Docker: %s)", names, flags)
}
