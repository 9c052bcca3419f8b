// Other systems lack some commands, so only Linux generates the pages.

package command

import (
	"encoding"
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/command/cli"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/doctor"
	"github.com/carom-dpr/carom/internal/inspect/events"
	"github.com/carom-dpr/carom/internal/lab/golden"
)

var rewrite = flag.Bool("write", false, "rewrite docs/COMMANDS.md and docs/JSON.md, instead of comparing them")

var exitStatuses = []struct {
	status           int
	command, meaning string
}{
	{cli.ExitOK, "any", "It has succeeded. `doctor` may still have notes, and `check` warnings."},
	{cli.ExitOK, "`drain --service NAME --wait`", "That service's server may be restarted."},
	{cli.ExitOK, "`drain --wait` of a whole host", "The machine may be switched off."},
	{cli.ExitFailed, "any", "It has failed, or has found a problem. That includes a `reload` whose file the router refuses."},
	{cli.ExitUsage, "any", "The arguments or the configuration are invalid, and nothing was changed."},
	{cli.ExitUnreachable, "any but `drain --wait`", "The router cannot be reached. `drain --wait` exits with 1 in that case."},
	{cli.ExitOldConnections, "`drain --wait`", "The time has run out, but the peers take the new clients. Only old connections remain, or those of direct or local clients."},
	{cli.ExitStillNeeded, "`drain --wait` of a whole host", "Its servers may be restarted, but the machine must stay on, since no peer would take over its address."},
	{cli.ExitLosesConnections, "`check`", "The file is valid, but it or this version needs a restart, which would end redirected connections."},
}

func TestCommandsPage(t *testing.T) {
	root := newRoot(nil)
	root.InitDefaultCompletionCmd()
	var list, statuses strings.Builder
	for _, c := range root.Commands() {
		if c.IsAvailableCommand() {
			fmt.Fprintf(&list, "| `%s` | %s |\n", c.CommandPath(), c.Short)
		}
	}
	for _, s := range exitStatuses {
		fmt.Fprintf(&statuses, "| %d | %s | %s |\n", s.status, s.command, s.meaning)
	}
	golden.RequirePage(t, "internal/command", "../../docs/COMMANDS.md", "# Commands\n\n"+
		"`carom help` says what holds for all commands, and `carom help COMMAND` explains one, with its flags.\n"+
		"The packages install these texts as manual pages, such as `man carom-drain`.\n"+
		"[JSON.md](JSON.md) has the keys of `--json`.\n\n"+
		"| command | purpose |\n| --- | --- |\n"+list.String()+
		"\n## Exit statuses\n\nA script needs only the exit status. The texts that the commands print may change in any release.\n\n"+
		"| status | command | meaning |\n| --- | --- | --- |\n"+statuses.String(), *rewrite)
}

// jsonOutputs has the type that each command prints with --json.
var jsonOutputs = map[string]reflect.Type{
	"doctor":  reflect.TypeFor[doctor.Finding](),
	"events":  reflect.TypeFor[events.Event](),
	"explain": reflect.TypeFor[inspect.Explanation](),
	"flows":   reflect.TypeFor[inspect.Flow](),
	"status":  reflect.TypeFor[inspect.Cluster](),
}

func TestJSONPage(t *testing.T) {
	p := &jsonPage{t: t}
	p.WriteString("# Keys of --json\n\nWith `--json`, a command prints one object per line. Times are in the format of RFC 3339. " +
		"An optional key is left out if it has no value, and an empty list or map may be `null`.\n\n| command | object |\n| --- | --- |\n")
	for _, c := range newRoot(nil).Commands() {
		if c.Flags().Lookup("json") != nil {
			require.Contains(t, jsonOutputs, c.Name())
			fmt.Fprintf(p, "| `%s` | %s |\n", c.CommandPath(), p.nameType(jsonOutputs[c.Name()]))
		}
	}
	for i := 0; i < len(p.objects); i++ { // An object may add further ones.
		object := p.objects[i]
		doc, _ := p.findDeclaration(object)
		fmt.Fprintf(p, "\n## %s\n\n%s\n\n| key | type | meaning |\n| --- | --- | --- |\n", object.Name(), wordComment(object, doc.Text()))
		p.writeKeys(object)
	}
	golden.RequirePage(t, "internal/command", "../../docs/JSON.md", p.String(), *rewrite)
}

// A jsonPage describes Go types as they appear in JSON.
type jsonPage struct {
	strings.Builder
	t       *testing.T
	objects []reflect.Type // those that the page has named, which each need a section
}

// nameType returns the words for a type, and adds it to the objects if it is one.
func (p *jsonPage) nameType(typ reflect.Type) string {
	switch kind := typ.Kind(); {
	case typ.String() == "time.Time":
		return "time"
	case kind == reflect.String || typ.Implements(reflect.TypeFor[encoding.TextMarshaler]()):
		return "string"
	case kind == reflect.Bool:
		return "boolean"
	case kind == reflect.Pointer:
		return p.nameType(typ.Elem())
	case kind == reflect.Slice:
		return "list of " + p.nameType(typ.Elem())
	case kind == reflect.Map:
		return "map of " + p.nameType(typ.Elem())
	case kind != reflect.Struct:
		return "number"
	}
	if !slices.Contains(p.objects, typ) {
		p.objects = append(p.objects, typ)
	}
	return fmt.Sprintf("[%s](#%s)", typ.Name(), strings.ToLower(typ.Name()))
}

// writeKeys writes a row for each key of an object.
func (p *jsonPage) writeKeys(object reflect.Type) {
	_, fields := p.findDeclaration(object)
	comments := make(map[string]string)
	for _, f := range fields {
		for _, name := range f.Names {
			comments[name.Name] = f.Doc.Text() + f.Comment.Text()
		}
	}
	var above string // A comment may also describe the fields that follow.
	for f := range object.Fields() {
		key, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		switch {
		case f.Anonymous && key == "":
			p.writeKeys(f.Type)
		case f.IsExported() && key != "-":
			require.NotEmpty(p.t, key, "%v.%s has no key", object, f.Name)
			typ := p.nameType(f.Type)
			if strings.Contains(options, "omit") {
				typ += ", optional"
			}
			comment := comments[f.Name]
			if comment == "" && slices.Contains(goName.FindAllString(above, -1), f.Name) {
				comment = "see above"
			} else {
				above = comment
			}
			require.NotEmpty(p.t, comment, "%v.%s needs a comment, which becomes the key's meaning", object, f.Name)
			fmt.Fprintf(p, "| `%s` | %s | %s |\n", key, typ, wordComment(object, comment))
		}
	}
}

// findDeclaration returns the comment and the fields of a struct from its source.
func (p *jsonPage) findDeclaration(object reflect.Type) (*ast.CommentGroup, []*ast.Field) {
	_, dir, _ := strings.Cut(object.PkgPath(), "/carom/")
	files, err := filepath.Glob(filepath.Join("../..", dir, "*.go"))
	require.NoError(p.t, err)
	for _, name := range files {
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments|parser.SkipObjectResolution)
		require.NoError(p.t, err)
		for _, decl := range file.Decls {
			if d, ok := decl.(*ast.GenDecl); ok && d.Tok == token.TYPE {
				if spec := d.Specs[0].(*ast.TypeSpec); spec.Name.Name == object.Name() {
					return d.Doc, spec.Type.(*ast.StructType).Fields.List
				}
			}
		}
	}
	require.FailNow(p.t, "the source of a type is not found", object)
	return nil, nil
}

var goName = regexp.MustCompile(`\b[A-Z][\w.]*\w`)

// wordComment returns a comment as one line, with the keys in place of the names of the object's fields.
func wordComment(object reflect.Type, comment string) string {
	return goName.ReplaceAllStringFunc(strings.Join(strings.Fields(comment), " "), func(word string) string {
		f, _ := object.FieldByName(word)
		if key, _, _ := strings.Cut(f.Tag.Get("json"), ","); key != "" && word != object.Name() {
			return "`" + key + "`"
		}
		return word
	})
}
