package jsonvalue

import (
	"bytes"
	"encoding/json"
	"maps"
	"math/big"
	"reflect"
	"slices"
	"strconv"
)

// Changed returns the path of a member of text that decoding it as a T has lost or changed, or "" if there is none.
// The path of the whole value is "$". Members that only T has are ignored, so that optional ones can be added.
func Changed[T any](text []byte, decoded T) (path string) {
	return compare(text, decoded, func(c comparison, stored, kept any) string { return c.changed(stored, kept, "$") })
}

// compare calls find with the trees of text and of its decoded value, unless they are the same.
func compare[T any](text []byte, decoded T, find func(c comparison, stored, kept any) string) string {
	// The check must not fail a program whose own MarshalJSON or UnmarshalJSON panics for a value that it never saw before.
	defer func() { _ = recover() }()
	again, err := json.Marshal(decoded)
	if err != nil || bytes.Equal(again, text) {
		return ""
	}
	stored, kept := tree(text), tree(again)
	c := comparison{isRead: func(owner map[string]any, name string) bool {
		member := owner[name]
		delete(owner, name)
		defer func() { owner[name] = member }()
		var other, repeated T
		if Unmarshal(marshal(stored), &other) != nil || Unmarshal(text, &repeated) != nil {
			return true
		}
		return differs(kept, tree(marshal(other)), tree(marshal(repeated)))
	}}
	return find(c, stored, kept)
}

// differs ignores the parts that also differ in repeated, a second decoding of the same JSON, such as a random default.
func differs(value, other, repeated any) bool {
	if reflect.DeepEqual(value, repeated) {
		return !reflect.DeepEqual(value, other)
	}
	others, repeats := children(other), children(repeated)
	for key, child := range children(value) {
		if differs(child, others[key], repeats[key]) {
			return true
		}
	}
	return false
}

func children(value any) map[string]any {
	members, _ := value.(map[string]any)
	if elements, ok := value.([]any); ok {
		members = map[string]any{}
		for i, element := range elements {
			members[strconv.Itoa(i)] = element
		}
	}
	return members
}

type comparison struct {
	// isRead reports whether decoding depends on a member that encoding omits, as it does on a former name.
	isRead func(owner map[string]any, name string) bool
}

func (c comparison) changed(stored, kept any, path string) string {
	switch stored := stored.(type) {
	case map[string]any:
		if kept, ok := kept.(map[string]any); ok {
			return c.changedMember(stored, kept, path)
		}
	case []any:
		if kept, ok := kept.([]any); ok && len(kept) == len(stored) {
			return c.changedElement(stored, kept, path)
		}
	case json.Number:
		if kept, ok := kept.(json.Number); ok && number(stored).Cmp(number(kept)) == 0 {
			return ""
		}
	}
	if reflect.DeepEqual(stored, kept) || isEmptyCollection(stored) && isEmptyCollection(kept) {
		return ""
	}
	return path
}

func (c comparison) changedMember(stored, kept map[string]any, parent string) string {
	for _, name := range slices.Sorted(maps.Keys(stored)) {
		member, path := stored[name], parent+"."+name
		if value, isKept := kept[name]; isKept {
			if found := c.changed(member, value, path); found != "" {
				return found
			}
		} else if !isOmittable(member) && !c.isRead(stored, name) {
			return path
		}
	}
	return ""
}

func (c comparison) changedElement(stored, kept []any, parent string) string {
	for i, element := range stored {
		found := c.changed(element, kept[i], parent+"["+strconv.Itoa(i)+"]")
		// A set has no order.
		if found != "" && !slices.ContainsFunc(kept, func(other any) bool { return c.changed(element, other, parent) == "" }) {
			return found
		}
	}
	return ""
}

// isOmittable is true for the values that omitempty leaves out.
func isOmittable(value any) bool {
	return isEmptyCollection(value) || value == false || value == "" || value == json.Number("0")
}

func isEmptyCollection(value any) bool {
	v := reflect.ValueOf(value)
	return value == nil || (v.Kind() == reflect.Map || v.Kind() == reflect.Slice) && v.Len() == 0
}

func number(text json.Number) *big.Float {
	value, _ := new(big.Float).SetPrec(256).SetString(text.String())
	return value
}

func tree(text []byte) (value any) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	_ = decoder.Decode(&value)
	return value
}

func marshal(value any) []byte {
	text, _ := json.Marshal(value)
	return text
}
