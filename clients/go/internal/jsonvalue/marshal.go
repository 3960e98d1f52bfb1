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

// Marshal is [json.Marshal], but refuses a struct whose content would be dropped. It only warns about unexported
// fields next to exported ones, because programs use them to leave data out on purpose.
func Marshal(value any) ([]byte, error) {
	text, err := json.Marshal(value)
	if err != nil {
		return nil, err
	}
	return text, checker{}.check(reflect.ValueOf(value), false)
}

// A checker holds the pointers that it has followed. A field that JSON omits as shadowed can be part of a cycle.
type checker map[reflect.Value]bool

func (c checker) check(v reflect.Value, embedded bool) error {
	if isEmpty(v) {
		return nil
	}
	switch kind := v.Kind(); {
	case kind == reflect.Pointer, kind == reflect.Interface:
		if !c[v] {
			c[v] = true
			return c.check(v.Elem(), embedded && kind == reflect.Pointer)
		}
	case implements[json.Marshaler](v), implements[encoding.TextMarshaler](v):
		return checkPromotion(v)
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
	dropped := ""
	for field, value := range v.Fields() {
		switch tag := field.Tag.Get("json"); {
		case tag == "-", isEmpty(value):
		case field.IsExported(), field.Anonymous && reflect.Indirect(value).Kind() == reflect.Struct:
			if err := c.check(value, field.Anonymous && tag == "" && (embedded || hasExported(v.Type()))); err != nil {
				return err
			}
		default:
			dropped = field.Name
		}
	}
	if _, isProto := reflect.PointerTo(v.Type()).MethodByName("ProtoReflect"); dropped == "" || isProto {
		return nil
	}
	err := fmt.Errorf("JSON drops the unexported field %s of %v; export it, add a MarshalJSON method with a value receiver, or tag it `json:\"-\"`", dropped, v.Type())
	if !embedded && !hasExported(v.Type()) {
		if v.IsZero() { // Decoding restores it, and no other value of its type is accepted.
			return nil
		}
		return err
	}
	if _, done := warned.LoadOrStore(v.Type(), true); !done {
		slog.Warn("claimlock: a field is neither compared nor stored", "error", err)
	}
	return nil
}

// checkPromotion detects a struct that is encoded as only its embedded field, as happens with time.Time.
func checkPromotion(v reflect.Value) error {
	if v.Kind() != reflect.Struct || !v.CanInterface() {
		return nil
	}
	var promoted, dropped string
	for field, value := range v.Fields() {
		switch {
		case !field.IsExported(), field.Tag.Get("json") == "-":
		case field.Anonymous && implements[json.Marshaler](value) && bytes.Equal(encode(v), encode(value)):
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
