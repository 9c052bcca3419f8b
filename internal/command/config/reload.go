package config

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"strings"
)

// reloadableFields are the fields of Settings that may differ after a reload. A change of any other is refused, so a
// new setting cannot seem to change without an effect.
var reloadableFields = []string{
	"Config", // The node checks its own settings.
	"Policies",

	// These are no settings, but say how the file was read.
	"doc",
	"running",
	"controlled",
}

// CheckReloadable returns an error if these settings change something that needs a restart. The node checks
// its own settings.
func (s *Settings) CheckReloadable(old *Settings) error {
	key := findFixedChange(*old, *s)
	if old.NoTakeover != s.NoTakeover {
		key = "takeover" // The node would refuse this too, but with values that are the opposite of the file's.
	}
	if key == "" {
		return nil
	}
	return fmt.Errorf("%s: %s: cannot change while the router runs: restart it", s.doc.place(key), key)
}

// findFixedChange returns the key of the first field that differs between two structs and is not reloadable, or "".
// Fields are compared as they print. A field's key is its tag "key", or else its name in lower case.
func findFixedChange[T any](old, next T) string {
	for f := range reflect.TypeFor[T]().Fields() {
		if slices.Contains(reloadableFields, f.Name) {
			continue
		}
		was := reflect.ValueOf(old).FieldByIndex(f.Index)
		now := reflect.ValueOf(next).FieldByIndex(f.Index)
		if fmt.Sprint(was) != fmt.Sprint(now) {
			return cmp.Or(f.Tag.Get("key"), strings.ToLower(f.Name))
		}
	}
	return ""
}
