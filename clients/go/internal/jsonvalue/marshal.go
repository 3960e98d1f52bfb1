// Package jsonvalue wraps encoding/json so that it does not lose content silently.
package jsonvalue

import (
	"bytes"
	"encoding"
	"encoding/json"
	"fmt"
	"log/slog"
	"reflect"
	"slices"
	"sync"
)

// stateless are the packages whose types are plumbing rather than content.
var stateless = []string{"sync", "context", "log", "log/slog"}

var warned sync.Map // Of reflect.Type.

// Marshal is [json.Marshal], but refuses a struct whose whole content would be dropped. It only warns about unexported
// fields next to exported ones, because the work that returned them has already happened.
func Marshal(value any) ([]byte, error) { return checker{}.marshal(value) }

// MarshalRequest is [json.Marshal], but refuses any field that would be dropped, unless it is tagged `json:"-"`.
func MarshalRequest(value any) ([]byte, error) { return checker{isRequest: true}.marshal(value) }

type checker struct {
	isRequest bool
	followed  map[reflect.Value]bool // Pointers. A field that JSON omits as shadowed can be part of a cycle.
}

func (c checker) marshal(value any) ([]byte, error) {
	text, err := json.Marshal(value)
	if err != nil {
		return nil, err
	}
	c.followed = map[reflect.Value]bool{}
	return text, c.check(reflect.ValueOf(value), false)
}

func (c checker) check(v reflect.Value, embedded bool) error {
	if isEmpty(v) {
		return nil
	}
	switch kind := v.Kind(); {
	case kind == reflect.Pointer, kind == reflect.Interface:
		if !c.followed[v] {
			c.followed[v] = true
			return c.check(v.Elem(), embedded && kind == reflect.Pointer)
		}
	case implements[json.Marshaler](v), implements[encoding.TextMarshaler](v):
		return c.checkPromotion(v)
	case kind == reflect.Struct:
		return c.checkStruct(v, embedded)
	case kind == reflect.Map, (kind == reflect.Slice || kind == reflect.Array) && v.Type().Elem().Kind() != reflect.Uint8:
		for _, element := range v.Seq2() {
			if err := c.check(element, false); err != nil {
				return err
			}
		}
	}
	return nil
}

func (c checker) checkStruct(v reflect.Value, embedded bool) error {
	if c.isRequest && !embedded {
		if err := checkHidden(v); err != nil {
			return err
		}
	}
	_, isProto := reflect.PointerTo(v.Type()).MethodByName("ProtoReflect")
	dropped := ""
	for field, value := range v.Fields() {
		switch tag := field.Tag.Get("json"); {
		case tag == "-", isEmpty(value):
		case field.IsExported(), field.Anonymous && reflect.Indirect(value).Kind() == reflect.Struct:
			if err := c.check(value, field.Anonymous && tag == "" && (embedded || hasExported(v.Type()))); err != nil {
				return err
			}
		case isPlumbing(field), isProto && (!c.isRequest || isProtoBookkeeping(field, value)):
		default:
			dropped = field.Name
		}
	}
	if dropped == "" {
		return nil
	}
	if isProto {
		return fmt.Errorf("JSON drops the field %s of %v; encode it with protojson, and pass a json.RawMessage", dropped, v.Type())
	}
	err := fmt.Errorf("JSON drops the unexported field %s of %v; export it, or add a MarshalJSON method with a value receiver; "+
		"to leave it out, which keeps the fingerprints of existing keys, tag it `json:\"-\"`", dropped, v.Type())
	if !embedded && !hasExported(v.Type()) {
		if v.IsZero() { // Decoding restores it, and no other value of its type is accepted.
			return nil
		}
		return err
	}
	if c.isRequest {
		return err
	}
	if _, done := warned.LoadOrStore(v.Type(), true); !done {
		slog.Warn("claimlock: a field is not stored", "error", err)
	}
	return nil
}

// isPlumbing is true for padding, and for an unexported field such as a *sync.Mutex or a *slog.Logger.
func isPlumbing(field reflect.StructField) bool {
	return field.Name == "_" || slices.Contains(stateless, pointee(field.Type).PkgPath())
}

// isProtoBookkeeping is false for the content of a message, which is unexported with the opaque API and in extensions.
func isProtoBookkeeping(field reflect.StructField, value reflect.Value) bool {
	return slices.Contains([]string{"state", "sizeCache", "unknownFields"}, field.Name) || field.Name == "extensionFields" && value.IsZero()
}

// checkHidden detects a field that is not encoded because another has its name, as when two embedded structs have an ID.
func checkHidden(v reflect.Value) error {
	for _, m := range membersOf(v.Type()) {
		if !m.hidden {
			continue
		}
		if value, err := v.FieldByIndexErr(m.index); err == nil && !value.IsZero() {
			return fmt.Errorf("JSON drops a field %q of %v, because another has that name; rename it in a `json` tag; "+
				"to leave it out, which keeps the fingerprints of existing keys, set it to zero", m.name, v.Type())
		}
	}
	return nil
}

// checkPromotion detects a struct that is encoded as only its embedded field, as happens with time.Time.
func (c checker) checkPromotion(v reflect.Value) error {
	if v.Kind() != reflect.Struct || !v.CanInterface() {
		return nil
	}
	var promoted, dropped string
	for field, value := range v.Fields() {
		encodesItself := implements[json.Marshaler](value) || c.isRequest && implements[encoding.TextMarshaler](value)
		switch {
		case field.Tag.Get("json") == "-":
		case !field.IsExported():
			if c.isRequest && !isEmpty(value) && !isPlumbing(field) && value.Kind() != reflect.Bool {
				dropped = field.Name
			}
		case field.Anonymous && encodesItself && bytes.Equal(encode(v), encode(value)):
			promoted = field.Name
		case !isEmpty(value) && !value.IsZero() && value.Kind() != reflect.Bool: // A nullable wrapper encodes its flag as null.
			dropped = field.Name
		}
	}
	if promoted != "" && dropped != "" {
		return fmt.Errorf("JSON encodes %v as its embedded %s, and drops %s; name the embedded field, or tag the other `json:\"-\"`", v.Type(), promoted, dropped)
	}
	return nil
}

func encode(v reflect.Value) []byte {
	if v.CanAddr() {
		v = v.Addr()
	}
	text, _ := json.Marshal(v.Interface())
	return text
}

func hasExported(t reflect.Type) bool {
	return slices.ContainsFunc(reflect.VisibleFields(t), func(f reflect.StructField) bool {
		if f.Type.Kind() == reflect.Pointer {
			f.Type = f.Type.Elem()
		}
		return f.IsExported() && f.Tag.Get("json") != "-" && !(f.Anonymous && f.Type.Kind() == reflect.Struct)
	})
}

// isEmpty goes by the type, because reading a field that JSON ignores could be a data race.
func isEmpty(v reflect.Value) bool {
	return !v.IsValid() || v.Type().Size() == 0 || slices.Contains(stateless, v.Type().PkgPath())
}

// implements follows encoding/json, which uses a pointer's methods only for an addressable value.
func implements[I any](v reflect.Value) bool {
	return v.Type().Implements(reflect.TypeFor[I]()) || v.CanAddr() && v.Addr().Type().Implements(reflect.TypeFor[I]())
}
