package daemonjson

import (
	"fmt"
	"net/netip"
	"reflect"
	"strings"
	"testing"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
)

func TestEncodings(t *testing.T) {
	const text = `{"data-root": "/srv/Bücher", "exec-root": "/run/b", "mtu": 1400, "iptables": false, "debug": true,` + "\r\n" +
		`"default-network-opts": {"bridge": {"a": "b"}}, "default-address-pools": [{"base": "10.8.0.0/14", "Size": 24}]}`

	want := File{
		DataRoot: "/srv/Bücher", ExecRoot: "/run/b", MTU: 1400, IP6tables: true,
		NetworkDefaults: map[string]map[string]string{"bridge": {"a": "b"}},
		AddressPools:    []AddressPool{{netip.MustParsePrefix("10.8.0.0/14"), 24}},
	}

	for _, e := range []encoding.Encoding{
		unicode.UTF8, unicode.UTF8BOM, unicode.UTF16(unicode.LittleEndian, unicode.UseBOM), unicode.UTF16(unicode.BigEndian, unicode.UseBOM),
	} {
		content, _ := e.NewEncoder().Bytes([]byte(text))
		if got, err := Parse(content); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got %+v, %v", e, got, err)
		}
	}
}

func TestErrors(t *testing.T) {
	for content, want := range map[string]string{
		"":                           "<nil>",
		" \r\n":                      "<nil>",
		"\xff\xfe\r\x00\n\x00":       "<nil>",
		"null":                       "<nil>",
		"{\"labels\": [\"a=\xfc\"]}": "<nil>",

		"{\x00}\x00":      "UTF-16 without a byte-order mark",
		`{"mtu":`:         "unexpected end",
		`{} {}`:           "invalid character",
		`[]`:              "cannot unmarshal",
		`{"mtu": "1400"}`: "cannot unmarshal",

		`{"default-network-opts": {"bridge": {"com.docker.network.bridge.enable_icc": false}}}`: "cannot unmarshal",
	} {
		if _, err := Parse([]byte(content)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got %v, want %s", content, err, want)
		}
	}
}
