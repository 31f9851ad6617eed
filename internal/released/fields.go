package released

import (
	"cmp"
	"encoding"
	"encoding/json"
	"reflect"
	"strings"
)

// Fields returns one entry for each value in the JSON encoding of a type. An entry consists of the prefix, the path of
// the value, and its kind.
func Fields(prefix string, of reflect.Type) []string {
	if of.Implements(reflect.TypeFor[json.Marshaler]()) || of.Implements(reflect.TypeFor[encoding.TextMarshaler]()) {
		return []string{prefix + " text"}
	}

	switch of.Kind() {
	case reflect.Pointer:
		return Fields(prefix, of.Elem())
	case reflect.Slice, reflect.Array:
		return Fields(prefix+"[]", of.Elem())
	case reflect.Map:
		return Fields(prefix+"{}", of.Elem())
	case reflect.Struct:
		return structFields(prefix, of)
	}

	return []string{prefix + " " + of.Kind().String()}
}

func structFields(prefix string, of reflect.Type) (entries []string) {
	for field := range of.Fields() {
		name, options, _ := strings.Cut(field.Tag.Get("json"), ",")
		isVisible := field.IsExported() || field.Anonymous
		if name == "-" || !isVisible {
			continue
		}

		path := prefix
		if isInlined := field.Anonymous && name == ""; !isInlined {
			path += "." + cmp.Or(name, field.Name)
		}
		if options != "" {
			path += "(" + options + ")"
		}

		entries = append(entries, Fields(path, field.Type)...)
	}

	return entries
}
