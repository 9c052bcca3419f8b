package rpc

import (
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
)

// maxDecoded limits the lists and maps of a decoded body, in bytes. maxBody does not, since the three bytes "{}," become
// a struct of any size. The longest lists that routers send are of addresses, and take half as much again as their text.
const maxDecoded = 2 * maxBody

// decode is json.Unmarshal, but refuses a body that would take too much memory.
func decode(body []byte, into any) error {
	// Unmarshal decodes nothing of an invalid body, and says what is wrong with it.
	if json.Valid(body) && decodedSize(body, reflect.TypeOf(into)) > maxDecoded {
		return fmt.Errorf("the body would take more than %d bytes of memory: send shorter lists", maxDecoded)
	}
	return json.Unmarshal(body, into)
}

// decodedSize estimates the bytes that valid JSON takes as a value of a type. It leaves out the contents of strings,
// which take about as much as their text.
func decodedSize(text []byte, root reflect.Type) (size uint64) {
	var (
		next       = root         // the type of the next value
		enclosing  []reflect.Type // those of the lists and objects that have begun, and not ended
		lastString []byte
		fields     = make(fieldTypes)
	)
	for i := 0; i < len(text); i++ {
		switch text[i] {
		case '"':
			lastString = leadingString(text[i:])
			i += len(lastString) - 1
		case '[', '{':
			for next.Kind() == reflect.Pointer {
				next = next.Elem()
				size += uint64(next.Size())
			}
			enclosing = append(enclosing, next)
			fallthrough // to its first element
		case ',':
			var elementSize uintptr
			next, elementSize = elementOf(enclosing[len(enclosing)-1])
			size += uint64(elementSize)
		case ':':
			if object := enclosing[len(enclosing)-1]; object.Kind() == reflect.Struct {
				next = fields.find(object, lastString)
			}
		case ']', '}':
			enclosing = enclosing[:len(enclosing)-1]
		}
	}
	return size
}

// leadingString returns the string with which a text begins, with its quotes.
func leadingString(text []byte) []byte {
	end := 1
	for ; text[end] != '"'; end++ {
		if text[end] == '\\' {
			end++
		}
	}
	return text[:end+1]
}

// skipped stands for the type of a value that the decoder has no place for.
var skipped = reflect.TypeFor[bool]()

// elementOf returns the type of a container's elements, and the bytes by which each makes it grow.
func elementOf(container reflect.Type) (element reflect.Type, size uintptr) {
	const anySize = 64 // an entry of a map[string]any, and the value that it points to
	switch container.Kind() {
	case reflect.Array:
		return container.Elem(), 0
	case reflect.Slice:
		return container.Elem(), container.Elem().Size()
	case reflect.Map:
		return container.Elem(), container.Key().Size() + container.Elem().Size()
	case reflect.Interface:
		return container, anySize
	}
	return skipped, 0
}

// fieldTypes has the types of the fields of structs, by their folded names in JSON.
type fieldTypes map[reflect.Type]map[string]reflect.Type

// find returns the type of the field that a quoted name stands for.
func (all fieldTypes) find(object reflect.Type, quoted []byte) reflect.Type {
	if all[object] == nil {
		all[object] = make(map[string]reflect.Type)
		for _, f := range reflect.VisibleFields(object) {
			if f.IsExported() {
				tag, _, _ := strings.Cut(f.Tag.Get("json"), ",")
				all[object][foldCase(cmp.Or(tag, f.Name))] = f.Type
			}
		}
	}
	var name string
	_ = json.Unmarshal(quoted, &name) // the text is valid
	return cmp.Or(all[object][foldCase(name)], skipped)
}

// foldCase returns the same for all names that the decoder takes for equal.
func foldCase(name string) string { return strings.ToLower(strings.ToUpper(name)) }
