package jsonvalue

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// CheckRenames fails if decoding text as a T has dropped a member from an object that lacks one of its type's fields.
// Either alone is a removal or an addition, which is allowed.
func CheckRenames[T any](text []byte, decoded T) error {
	found := compare(text, decoded, func(c comparison, stored, kept any) string {
		return renames{c, map[typeMember]bool{}}.find(stored, kept, reflect.TypeFor[T]())
	})
	if found != "" {
		return fmt.Errorf("%s; if it was renamed, keep its stored name in a `json` tag, or also read that name", found)
	}
	return nil
}

type typeMember struct {
	owner reflect.Type
	name  string
}

type renames struct {
	comparison
	read map[typeMember]bool // Caches isRead, which decodes the whole value.
}

func (r renames) find(stored, kept any, t reflect.Type) string {
	t = pointee(t)
	storedChildren, keptChildren := children(stored), children(kept)
	for _, name := range slices.Sorted(maps.Keys(storedChildren)) {
		child, found := storedChildren[name], ""
		switch t.Kind() {
		case reflect.Map, reflect.Slice, reflect.Array:
			found = r.find(child, keptChildren[name], t.Elem())
		case reflect.Struct:
			if m, isDeclared := lookUp(t, name); isDeclared {
				found = r.find(child, keptChildren[m.name], m.typ)
			} else if _, isKept := keptChildren[name]; !isKept && !isOmittable(child) {
				found = r.checkUndeclared(stored, name, t)
			}
		}
		if found != "" {
			return found
		}
	}
	return ""
}

func (r renames) checkUndeclared(stored any, name string, t reflect.Type) string {
	owner, isObject := stored.(map[string]any)
	if !isObject || r.read[typeMember{t, name}] {
		return ""
	}
	names := slices.Collect(maps.Keys(owner))
	for _, m := range membersOf(t) {
		if m.hidden || slices.ContainsFunc(names, func(name string) bool { return strings.EqualFold(name, m.name) }) {
			continue
		}
		if !r.isRead(owner, name) {
			return fmt.Sprintf("%v drops the stored member %q, and its own %q is missing", t, name, m.name)
		}
		r.read[typeMember{t, name}] = true
		break
	}
	return ""
}

// lookUp ignores case, as decoding does.
func lookUp(t reflect.Type, name string) (found member, ok bool) {
	for _, m := range membersOf(t) {
		if !m.hidden && (m.name == name || !ok && strings.EqualFold(m.name, name)) {
			found, ok = m, true
		}
	}
	return found, ok
}
