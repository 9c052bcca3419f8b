package node

import (
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"time"

	loadinfo "github.com/carom-dpr/carom/internal/reports"
)

// MarshalJSON writes the status in readable form. The keys are the names of the fields; states, reasons and
// times are text, services and hosts have their names, and empty lists and unknown shares are omitted.
func (s Status) MarshalJSON() ([]byte, error) {
	names := make(map[any]string)
	for name := range s.Services {
		names[loadinfo.HashService(name)] = name
	}
	for i := range s.Members {
		names[loadinfo.HashHost(s.Members[i].ID)] = s.Members[i].ID
	}
	return json.Marshal(readableValue(reflect.ValueOf(s), names))
}

// readableValue returns what to marshal in place of v. The types themselves must still marshal as numbers,
// because hosts exchange some of them in that form.
func readableValue(v reflect.Value, names map[any]string) any {
	switch value := v.Interface().(type) {
	case time.Time:
		return value
	case time.Duration:
		return value.Round(time.Millisecond).String()
	case loadinfo.ServiceID, loadinfo.HostHash:
		return cmp.Or(names[value], fmt.Sprintf("#%08x", value))
	case fmt.Stringer:
		return value.String()
	}
	switch v.Kind() {
	case reflect.Struct:
		var fields orderedObject
		for field, f := range v.Fields() {
			empty := (f.Kind() == reflect.Slice || f.Kind() == reflect.Map) && f.Len() == 0
			if unknown := f.CanFloat() && f.Float() < 0; !empty && !unknown {
				fields = append(fields, map[string]any{field.Name: readableValue(f, names)})
			}
		}
		return fields
	case reflect.Map:
		items := make(map[string]any)
		for key, item := range v.Seq2() {
			items[fmt.Sprint(key)] = readableValue(item, names)
		}
		return items
	case reflect.Slice:
		items := []any{}
		for _, item := range v.Seq2() {
			items = append(items, readableValue(item, names))
		}
		return items
	}
	return v.Interface()
}

// An orderedObject is a JSON object that keeps its fields in order. Each map holds one of them.
type orderedObject []map[string]any

func (o orderedObject) MarshalJSON() ([]byte, error) {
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
