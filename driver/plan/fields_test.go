package plan

import (
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"time"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// fieldValues lists the values for the types that changeField cannot derive from their kind.
var fieldValues = map[reflect.Type][]any{
	reflect.TypeFor[cluster.MemberState](): {cluster.Alive, cluster.Failed, cluster.Left},
	reflect.TypeFor[netip.Addr]():          {netip.Addr{}, netip.MustParseAddr("192.0.2.77"), netip.MustParseAddr("2001:db8::1"), addressIn(5, 99)},
	reflect.TypeFor[netip.AddrPort]():      {netip.AddrPort{}, netip.MustParseAddrPort("192.0.2.77:7950")},
	reflect.TypeFor[netip.Prefix]():        {netip.Prefix{}, poolOf(1).Prefix},
	reflect.TypeFor[time.Time]():           {time.Unix(1, 0), time.Unix(2, 0)},
}

// changeField assigns a random value to a random field of the struct that target points to, except its ID. It uses
// reflection, so that the property tests also cover fields that are added later.
func changeField(t *rapid.T, target any) {
	fields := map[string]reflect.Value{}
	collectFields(reflect.ValueOf(target).Elem(), "", fields)
	delete(fields, ".ID")

	field := fields[rapid.SampledFrom(slices.Sorted(maps.Keys(fields))).Draw(t, "field")]

	values := fieldValues[field.Type()]
	switch {
	case values != nil:
	case field.Kind() == reflect.Bool:
		values = []any{!field.Bool()}
	case field.Kind() == reflect.String, field.Kind() == reflect.Slice:
		values = []any{"a", "b", ""}
	case field.Kind() == reflect.Array:
		values = []any{slices.Repeat([]byte{2}, field.Len())}
	default:
		values = []any{1400, 0, 1, 2, 9000}
	}

	value := rapid.SampledFrom(values).Draw(t, "value")
	field.Set(reflect.ValueOf(value).Convert(field.Type()))
}

func collectFields(v reflect.Value, path string, out map[string]reflect.Value) {
	if v.Kind() != reflect.Struct || fieldValues[v.Type()] != nil {
		out[path] = v
		return
	}

	for i := range v.NumField() {
		collectFields(v.Field(i), path+"."+v.Type().Field(i).Name, out)
	}
}
