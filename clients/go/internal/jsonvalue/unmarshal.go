package jsonvalue

import (
	"bytes"
	"encoding"
	"encoding/json"
	"math/big"
	"reflect"
	"regexp"
	"strconv"
)

// A float64 preserves any 15 digits.
var longNumber = regexp.MustCompile(`[\d.]{16}`)

// Unmarshal is [json.Unmarshal], except that a number in an interface becomes an int64, uint64 or [json.Number] if
// float64 would change it.
func Unmarshal(text []byte, target any) error {
	if !longNumber.Match(text) || !json.Valid(text) {
		return json.Unmarshal(text, target)
	}
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	err := decoder.Decode(target)
	convertNumbers(reflect.ValueOf(target))
	return err
}

func convertNumbers(v reflect.Value) {
	if !v.IsValid() || implements[json.Unmarshaler](v) || implements[encoding.TextUnmarshaler](v) {
		return
	}
	switch v.Kind() {
	case reflect.Interface, reflect.Pointer:
		if v.Kind() == reflect.Interface && !v.IsNil() && v.Elem().Type() == reflect.TypeFor[json.Number]() {
			v.Set(reflect.ValueOf(convert(v.Interface().(json.Number))))
		}
		convertNumbers(v.Elem())
	case reflect.Struct:
		for _, field := range v.Fields() {
			convertNumbers(field)
		}
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			convertNumbers(v.Index(i))
		}
	case reflect.Map:
		for key, element := range v.Seq2() {
			settable := reflect.New(element.Type()).Elem()
			settable.Set(element)
			convertNumbers(settable)
			v.SetMapIndex(key, settable)
		}
	}
}

func convert(number json.Number) any {
	float, err := number.Float64()
	exact, ok := new(big.Rat).SetString(number.String())
	if err != nil || !ok {
		return number
	}
	printed, _ := new(big.Rat).SetString(strconv.FormatFloat(float, 'g', -1, 64))
	same := exact.Cmp(printed) == 0
	switch _, representable := exact.Float64(); {
	case same && representable:
	case exact.IsInt() && exact.Num().IsInt64():
		return exact.Num().Int64()
	case exact.IsInt() && exact.Num().IsUint64():
		return exact.Num().Uint64()
	case !same:
		return number
	}
	return float
}
