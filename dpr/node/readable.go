package node

import (
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"
)

// MarshalJSON writes the status in readable form: states, reasons and times are text, and empty lists
// are omitted.
func (s Status) MarshalJSON() ([]byte, error) {
	type fields Status // without this method
	return readable(reflect.ValueOf(fields(s)))
}

// readable is like json.Marshal, but uses a value's String method if it has one. The types themselves
// must still marshal as numbers, because hosts exchange some of them in that form.
func readable(v reflect.Value) ([]byte, error) {
	switch said := v.Interface().(type) {
	case time.Time:
		return json.Marshal(said)
	case time.Duration:
		return json.Marshal(said.Round(time.Millisecond).String())
	case fmt.Stringer:
		return json.Marshal(said.String())
	}
	var items []string
	add := func(name string, of reflect.Value) error {
		text, err := readable(of)
		if v.Kind() != reflect.Slice {
			key, _ := json.Marshal(name) // cannot fail for a string
			text = append(append(key, ':'), text...)
		}
		items = append(items, string(text))
		return err
	}
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			f := v.Field(i)
			if kind := f.Kind(); (kind == reflect.Slice || kind == reflect.Map) && f.Len() == 0 {
				continue
			}
			if err := add(v.Type().Field(i).Name, f); err != nil {
				return nil, err
			}
		}
	case reflect.Map:
		keys := v.MapKeys()
		slices.SortFunc(keys, func(a, b reflect.Value) int { return strings.Compare(fmt.Sprint(a), fmt.Sprint(b)) })
		for _, k := range keys {
			if err := add(fmt.Sprint(k), v.MapIndex(k)); err != nil {
				return nil, err
			}
		}
	case reflect.Slice:
		for i := range v.Len() {
			if err := add("", v.Index(i)); err != nil {
				return nil, err
			}
		}
		return []byte("[" + strings.Join(items, ",") + "]"), nil
	default:
		return json.Marshal(v.Interface())
	}
	return []byte("{" + strings.Join(items, ",") + "}"), nil
}
