package command

import (
	"cmp"
	"fmt"
	"reflect"
	"regexp"
	"strings"
	"unicode"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/loadinfo/rrdns"
)

// fieldOf finds the field at the start of an error, and serviceOf the service that the error is
// about.
var (
	fieldOf   = regexp.MustCompile(`^([a-z_]+)(\[\d+\]|\.[\w-]+)?`)
	serviceOf = regexp.MustCompile(`services? "([^"]*)"`)
)

// locate adds the place in the file to an error of another package, and replaces the names of Go
// fields by those in the file.
func (s *settings) locate(err error) error {
	d, text := s.doc, inWords(err.Error())
	field := fieldOf.FindStringSubmatch(text)
	if field == nil {
		field = make([]string, 3)
	}
	part := strings.ReplaceAll(field[2], "-", "_") // as in timeouts.udp_new
	text = field[1] + part + text[len(field[0]):]
	line := max(d.lines[field[1]+part], d.lines[field[1]])
	if m := serviceOf.FindStringSubmatch(text); line == 0 && m != nil {
		for i := range s.Services {
			if s.Services[i].Name == m[1] {
				line = d.lines[fmt.Sprintf("services[%d]", i)]
			}
		}
	}
	where := d.file
	if line > 0 {
		where = fmt.Sprintf("%s:%d", d.file, line)
	}
	return &locatedError{where + ": " + inWords(text), err}
}

// A locatedError is an error with the field names of the file.
type locatedError struct {
	text string
	err  error
}

func (e *locatedError) Error() string { return e.text }
func (e *locatedError) Unwrap() error { return e.err }

// words maps the names of fields in Go to those in the file.
var words = fieldNames(reflect.TypeFor[node.Config](), reflect.TypeFor[node.Service](), reflect.TypeFor[node.Server](), reflect.TypeFor[rrdns.Config]())

// fieldNames returns the names in the file for the fields of structs.
func fieldNames(structs ...reflect.Type) map[string]string {
	names := map[string]string{"Proto": "protocol", "NAT": "nat_ports", "Report": "peers"}
	for _, t := range structs {
		for i := range t.NumField() {
			name := t.Field(i).Name
			names[name] = cmp.Or(names[name], snake(name))
		}
	}
	return names
}

// foreign matches what belongs to Go and not to the file: the name of a package before a message, or a
// possible name of a field. It also matches quoted text, which stays as the user wrote it.
var foreign = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|(?m:^|\s)(?:(?:node|dpr|loadinfo|hostnet|tun|gue|gossip|rrdns): )+|\b(?:Config\.)?[A-Z]\w*`)

// inWords replaces the names of Go fields in an error by those in the file.
func inWords(text string) string {
	return foreign.ReplaceAllStringFunc(text, func(found string) string {
		if strings.HasSuffix(found, ": ") {
			return found[:strings.IndexFunc(found, unicode.IsLetter)] // keep the space before it
		}
		return cmp.Or(words[strings.TrimPrefix(found, "Config.")], found)
	})
}

// wordEnd matches where a new word begins in a name, also after capitals, as in SYNRate.
var wordEnd = regexp.MustCompile(`([a-z]|[A-Z]+)([A-Z][a-z])`)

// snake converts the name of a Go field to snake case.
func snake(field string) string {
	return strings.ToLower(wordEnd.ReplaceAllString(field, "${1}_${2}"))
}
