package jsonvalue

import (
	"cmp"
	"reflect"
	"slices"
	"strings"
	"sync"
)

// A member is a field of a struct, or of one that it embeds, as encoding/json names it.
type member struct {
	name   string
	index  []int
	typ    reflect.Type
	tagged bool
	hidden bool // Another field has its name, so it is not encoded.
}

var memberCache sync.Map // Of reflect.Type to []member.

func membersOf(t reflect.Type) []member {
	if cached, ok := memberCache.Load(t); ok {
		return cached.([]member)
	}
	members := collectMembers(t, nil, nil)
	for i, m := range members {
		// The shallowest field wins, and then the tagged one. After a tie, none does.
		members[i].hidden = slices.ContainsFunc(members, func(other member) bool {
			return other.name == m.name && !slices.Equal(other.index, m.index) &&
				(len(other.index) < len(m.index) || len(other.index) == len(m.index) && (other.tagged || !m.tagged))
		})
	}
	memberCache.Store(t, members)
	return members
}

func collectMembers(t reflect.Type, index []int, embedders []reflect.Type) (members []member) {
	if t.Kind() != reflect.Struct || slices.Contains(embedders, t) {
		return nil
	}
	for field := range t.Fields() {
		tag, path := field.Tag.Get("json"), slices.Concat(index, field.Index)
		name, _, _ := strings.Cut(tag, ",")
		isEmbedded := field.Anonymous && pointee(field.Type).Kind() == reflect.Struct
		switch {
		case tag == "-":
		case isEmbedded && name == "":
			members = append(members, collectMembers(pointee(field.Type), path, append(embedders, t))...)
		case isEmbedded, field.IsExported():
			members = append(members, member{name: cmp.Or(name, field.Name), index: path, typ: field.Type, tagged: name != ""})
		}
	}
	return members
}

func pointee(t reflect.Type) reflect.Type {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return t
}
