package config

import (
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"go.yaml.in/yaml/v4"

	"github.com/carom-dpr/carom/internal/auth/clusterkey"
	"github.com/carom-dpr/carom/internal/input/inputfile"
)

// addKey tells the reader of a file without keys what to do.
const addKey = `run "openssl rand -hex 32" once, store the result in /etc/carom/key on all hosts, ` +
	`and add the line "keys: [{file: /etc/carom/key}]"`

func (s *Settings) readKeys(top *section) {
	top.list("keys", func(n *yaml.Node, path string) { s.readKey(top.doc.section(path, n)) })
}

func (s *Settings) readKey(f *section) {
	var secret string
	f.number("id", new(int), 1, 255) // a label for people: hosts recognize a key by itself
	if n := f.get("secret"); n != nil {
		var err error
		if secret, err = parseSecret(n.Value); err != nil {
			f.doc.fail(n, f.pathOf("secret"), "%v", err)
		}
		f.doc.warnOfReaders(f.pathOf("secret"), f.doc.file)
	}
	f.scalar("file", func(text string) error {
		if f.fields["secret"] != nil {
			return errors.New("there is also a secret: give only one of them")
		}
		content, err := inputfile.Read(filepath.Clean(text))
		if err != nil {
			return fmt.Errorf("%w: name a readable file", withoutPath(err))
		}
		f.doc.warnOfReaders(f.pathOf("file"), text)
		f.doc.keyFiles = append(f.doc.keyFiles, text)
		secret, err = parseSecret(strings.TrimSpace(string(content)))
		return err
	})
	f.rejectUnknown()
	if f.node.Kind == yaml.MappingNode && f.fields["secret"] == nil && f.fields["file"] == nil {
		f.doc.fail(f.node, f.path, "secret or file is missing: make one with \"openssl rand -hex 32\"")
	}
	s.Keys = append(s.Keys, secret)
}

// parseSecret returns an error that does not repeat the secret.
func parseSecret(text string) (string, error) {
	secret, err := hex.DecodeString(text)
	if err != nil || len(secret) < clusterkey.MinLen {
		return "", fmt.Errorf("give at least %d hexadecimal digits, as \"openssl rand -hex 32\" makes", 2*clusterkey.MinLen)
	}
	return text, nil
}

// warnOfReaders warns if all users can read a file with a secret. Its group is usually the router's.
func (d *document) warnOfReaders(key, file string) {
	if info, err := os.Stat(file); err == nil && info.Mode().Perm()&0o004 != 0 {
		d.warn(key, fmt.Sprintf("all users of this host can read %q: run chmod o-r", file))
	}
}
