package linux

import (
	"bytes"
	"maps"
	"testing"

	"golang.org/x/sys/unix"
)

// FuzzAttributes checks that malformed attributes cause no panic, and that appendAttribute encodes what attributes decodes.
func FuzzAttributes(f *testing.F) {
	port := appendAttribute(nil, unix.IFLA_INFO_SLAVE_KIND, []byte("bridge\x00"))
	f.Add(appendAttribute(port, unix.IFLA_INFO_SLAVE_DATA, appendAttribute(nil, unix.IFLA_BRPORT_MODE, []byte{1})))
	f.Add([]byte{5, 0, 1, 0, 1})
	f.Add([]byte{0, 0, 1, 0})

	f.Fuzz(func(t *testing.T, data []byte) {
		splitLinkInfo(data)

		var encoded []byte
		for typ, value := range attributes(data) {
			encoded = appendAttribute(encoded, typ, value)
		}

		if got, want := maps.Collect(attributes(encoded)), maps.Collect(attributes(data)); !maps.EqualFunc(got, want, bytes.Equal) {
			t.Errorf("got %v, want %v", got, want)
		}
	})
}
