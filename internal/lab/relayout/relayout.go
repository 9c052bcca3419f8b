// Package relayout changes the state that a router has left in the kernel so that it looks
// like another version's. Tests use it to see whether a successor can take it over.
package relayout

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
)

// typesName is the name of the pinned description of the maps' types (BTF).
const typesName = "types"

// Relayout rearranges all maps that routers have pinned below a folder, the Pin of a
// bpf.Config. Their entries stay, but structures get a new field and then the old ones
// in reverse order. No router may be using the folder.
func Relayout(pin string) error {
	folders, err := filepath.Glob(filepath.Join(pin, "*", "maps"))
	if err != nil {
		return err
	}
	if len(folders) == 0 {
		return fmt.Errorf("relayout: no router has left maps in %s", pin)
	}
	for _, dir := range folders {
		if err := rearrange(dir); err != nil {
			return fmt.Errorf("relayout: %s: %w", dir, err)
		}
	}
	return nil
}

func rearrange(dir string) error {
	oldTypes, err := readTypes(filepath.Join(dir, typesName))
	if err != nil {
		return err
	}
	types, err := btf.NewBuilder(nil, nil)
	if err != nil {
		return err
	}
	maps, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, m := range maps {
		if m.Name() == typesName {
			continue
		}
		if err := replace(filepath.Join(dir, m.Name()), oldTypes, types); err != nil {
			return fmt.Errorf("%s: %w", m.Name(), err)
		}
	}
	return replaceTypes(filepath.Join(dir, typesName), types)
}

func readTypes(path string) (*btf.Spec, error) {
	m, err := ebpf.LoadPinnedMap(path, nil)
	if err != nil {
		return nil, err
	}
	defer m.Close()
	b, err := m.LookupBytes(uint32(0))
	if err != nil {
		return nil, err
	}
	return btf.LoadSpecFromReader(bytes.NewReader(b))
}

func replaceTypes(path string, types *btf.Builder) error {
	b, err := types.Marshal(nil, nil)
	if err != nil {
		return err
	}
	m, err := ebpf.NewMap(&ebpf.MapSpec{
		Type: ebpf.Array, KeySize: 4, ValueSize: uint32(len(b)), MaxEntries: 1, Contents: []ebpf.MapKV{{Key: uint32(0), Value: b}},
	})
	if err != nil {
		return err
	}
	defer m.Close()
	return errors.Join(os.Remove(path), m.Pin(path))
}

// replace replaces a pinned map with one that has the same entries, and adds its types.
func replace(path string, oldTypes *btf.Spec, types *btf.Builder) error {
	old, err := ebpf.LoadPinnedMap(path, nil)
	if err != nil {
		return err
	}
	defer old.Close()
	info, err := old.Info()
	if err != nil {
		return err
	}
	if info.Type == ebpf.Queue {
		return nil // nobody converts a queue
	}
	key, value, err := layoutsOf(oldTypes, filepath.Base(path))
	if err != nil {
		return err
	}
	for _, l := range []*layout{key, value} {
		if _, err := types.Add(l.of); err != nil {
			return err
		}
	}
	m, err := ebpf.NewMap(&ebpf.MapSpec{
		Name: info.Name, Type: info.Type, Flags: info.Flags, MaxEntries: info.MaxEntries, KeySize: key.size, ValueSize: value.size,
	})
	if err != nil {
		return err
	}
	defer m.Close()
	if err := copyEntries(m, old, key, value); err != nil {
		return err
	}
	return errors.Join(old.Unpin(), m.Pin(path))
}

func copyEntries(to, from *ebpf.Map, key, value *layout) error {
	k, v := make([]byte, from.KeySize()), make([]byte, from.ValueSize())
	entries := from.Iterate()
	for entries.Next(&k, &v) {
		if err := to.Put(key.apply(k), value.apply(v)); err != nil {
			return err
		}
	}
	return entries.Err()
}

// layoutsOf returns new layouts for the keys and values of a map. The types contain the map
// as a variable, whose structure refers to them.
func layoutsOf(types *btf.Spec, name string) (key, value *layout, err error) {
	var m *btf.Var
	if err := types.TypeByName(name, &m); err != nil {
		return nil, nil, err
	}
	definition, ok := m.Type.(*btf.Struct)
	if !ok {
		return nil, nil, fmt.Errorf("%v defines no map", m.Type)
	}
	key, keyErr := layoutOf(definition, "key")
	value, valueErr := layoutOf(definition, "value")
	return key, value, errors.Join(keyErr, valueErr)
}

func layoutOf(definition *btf.Struct, member string) (*layout, error) {
	for _, m := range definition.Members {
		if pointer, ok := m.Type.(*btf.Pointer); ok && m.Name == member {
			return reverse(pointer.Target)
		}
	}
	return nil, fmt.Errorf("its %s has no type", member)
}

// A layout is a type in its new form, with the old offsets of its parts.
type layout struct {
	of    btf.Type
	size  uint32
	parts []part
}

type part struct{ from, to, size uint32 }

// reverse returns a structure with a new field, followed by the old ones in reverse order.
// Numbers are returned unchanged.
func reverse(of btf.Type) (*layout, error) {
	old, ok := btf.UnderlyingType(of).(*btf.Struct)
	if !ok {
		size, err := btf.Sizeof(of)
		return &layout{of: of, size: uint32(size), parts: []part{{size: uint32(size)}}}, err
	}
	const word = 8
	s := &btf.Struct{Name: old.Name, Size: word, Members: []btf.Member{{Name: "added", Type: &btf.Int{Name: "long", Size: word}}}}
	l := &layout{of: s}
	for _, f := range slices.Backward(old.Members) {
		size, err := btf.Sizeof(f.Type)
		if err != nil {
			return nil, err
		}
		l.parts = append(l.parts, part{from: f.Offset.Bytes(), to: s.Size, size: uint32(size)})
		f.Offset = btf.Bits(s.Size * 8)
		s.Members = append(s.Members, f)
		s.Size += (uint32(size) + word - 1) / word * word
	}
	l.size = s.Size
	return l, nil
}

// apply converts the bytes of a key or value to the new form.
func (l *layout) apply(b []byte) []byte {
	to := make([]byte, l.size)
	for _, p := range l.parts {
		copy(to[p.to:], b[p.from:p.from+p.size])
	}
	return to
}
