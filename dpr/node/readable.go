package node

import (
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/carom-dpr/carom/loadinfo"
)

// MarshalJSON writes the status in readable form: states, reasons and times are text, services and hosts
// have their names, and empty lists and unknown shares are omitted.
func (s Status) MarshalJSON() ([]byte, error) {
	names := make(map[any]string)
	for name := range s.Services {
		names[loadinfo.HashService(name)] = name
	}
	for i := range s.Members {
		names[loadinfo.HashHost(s.Members[i].ID)] = s.Members[i].ID
	}
	return json.Marshal(readable(reflect.ValueOf(s), names))
}

// readable returns what to marshal in place of v. The types themselves must still marshal as numbers,
// because hosts exchange some of them in that form.
func readable(v reflect.Value, names map[any]string) any {
	switch said := v.Interface().(type) {
	case time.Time:
		return said
	case time.Duration:
		return said.Round(time.Millisecond).String()
	case loadinfo.ServiceID, loadinfo.HostHash:
		return cmp.Or(names[said], fmt.Sprintf("#%08x", said))
	case fmt.Stringer:
		return said.String()
	}
	switch v.Kind() {
	case reflect.Struct:
		var fields object
		for field, f := range v.Fields() {
			empty := (f.Kind() == reflect.Slice || f.Kind() == reflect.Map) && f.Len() == 0
			if unknown := f.CanFloat() && f.Float() < 0; !empty && !unknown {
				fields = append(fields, map[string]any{field.Name: readable(f, names)})
			}
		}
		return fields
	case reflect.Map:
		items := make(map[string]any)
		for key, item := range v.Seq2() {
			items[fmt.Sprint(key)] = readable(item, names)
		}
		return items
	case reflect.Slice:
		items := []any{}
		for _, item := range v.Seq2() {
			items = append(items, readable(item, names))
		}
		return items
	}
	return v.Interface()
}

// An object is a JSON object that keeps its fields in order. Each map holds one of them.
type object []map[string]any

func (o object) MarshalJSON() ([]byte, error) {
	var fields []string
	for _, field := range o {
		text, err := json.Marshal(field)
		if err != nil {
			return nil, err
		}
		fields = append(fields, string(text[1:len(text)-1]))
	}
	return []byte("{" + strings.Join(fields, ",") + "}"), nil
}
