package engine

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"reflect"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/container"
)

func TestHasOpenPorts(t *testing.T) {
	const none = `{"80/tcp":null}`
	on := func(address string) string { return fmt.Sprintf(`{"80/tcp":[{"HostIp":%q}]}`, address) }

	for name, c := range map[string]struct {
		requested, bound string
		want             bool
	}{
		"no port":                    {none, none, false},
		"loopback":                   {on("127.0.0.1"), on("127.0.0.1"), false},
		"all addresses on request":   {on("0.0.0.0"), on("0.0.0.0"), false},
		"no address":                 {on(""), on("0.0.0.0"), true},
		"published by isthmus":       {on(""), none, true},
		"a bridge applies a default": {on(""), on("127.0.0.1"), false},
	} {
		var in inspection

		text := fmt.Sprintf(`{"HostConfig":{"PortBindings":%s},"NetworkSettings":{"Ports":%s}}`, c.requested, c.bound)
		if err := json.Unmarshal([]byte(text), &in); err != nil || in.publication().IsOpen != c.want {
			t.Errorf("%s: got %t, %v", name, in.publication().IsOpen, err)
		}
	}
}

func TestPublication(t *testing.T) {
	const text = `{
		"HostConfig": {"PortBindings": {"25/tcp": [{"HostIp": "::", "HostPort": "2525"}], "53/udp": [{"HostIp": "::1", "HostPort": "53"}]}},
		"NetworkSettings": {
			"Ports": {"25/tcp": [{"HostIp": "::", "HostPort": "2525"}], "53/udp": [{"HostIp": "::1", "HostPort": "53"}], "80/tcp": null},
			"Networks": {"a": {"NetworkID": "a"}, "b": {"NetworkID": "b", "Gateway": "10.0.0.1"}, "c": {"NetworkID": "c", "IPv6Gateway": "fd00::1"}}
		}
	}`

	in := inspection{version: ipv6NATVersion}
	err := json.Unmarshal([]byte(text), &in)

	want := container.Publication{
		IsRequested: true, WantsIPv6: true, HasIPv6NAT: true,
		BoundIPv6: []container.Port{"2525/tcp"},
		Bound: []container.Binding{
			{Proto: "tcp", Port: 25, Host: netip.IPv6Unspecified(), First: 2525, Last: 2525},
			{Proto: "udp", Port: 53, Host: netip.IPv6Loopback(), First: 53, Last: 53},
		},
		Networks: []container.Network{{ID: "a", Name: "a"}, {ID: "b", Name: "b", HasIPv4Gateway: true}, {ID: "c", Name: "c", HasIPv6Gateway: true}},
	}
	if got := in.publication(); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v", got, err)
	}
}

// TestBoundPorts checks that a port gets IPv6 clients exactly if the user has asked for them, although docker_gwbridge has no IPv6.
func TestBoundPorts(t *testing.T) {
	on := func(bindings ...string) string {
		for i, b := range bindings {
			host, port, _ := strings.Cut(b, " ")
			bindings[i] = fmt.Sprintf(`{"HostIp":%q,"HostPort":%q}`, host, port)
		}

		return `{"80/tcp":[` + strings.Join(bindings, ",") + `]}`
	}

	for name, c := range map[string]struct{ requested, bound, want string }{
		"random, with the proxy":    {on(" "), on("0.0.0.0 40000", ":: 40001"), "0.0.0.0 40000, :: 40001"},
		"random, without the proxy": {on(" "), on("0.0.0.0 40000"), "invalid IP 40000"},
		"publish all":               {"{}", on("0.0.0.0 40000"), "invalid IP 40000"},
		"only IPv4":                 {on("0.0.0.0 80"), on("0.0.0.0 80"), "0.0.0.0 80"},
		"only IPv4, random":         {on("0.0.0.0 "), on("0.0.0.0 40000"), "0.0.0.0 40000"},
		"two requests":              {on("0.0.0.0 80", " 81"), on("0.0.0.0 80", "0.0.0.0 81"), "0.0.0.0 80, invalid IP 81"},
		"IPv6 without the proxy":    {on("0.0.0.0 80", ":: 81"), on("0.0.0.0 80"), "0.0.0.0 80, :: 81"},
		"only IPv6 without proxy":   {on(":: 81"), on(), ":: 81"},
		"a default address":         {on(" 80"), on("127.0.0.1 80"), "127.0.0.1 80"},
		"not published by Docker":   {on(":: 80"), "{}", ""},
	} {
		var in inspection

		text := fmt.Sprintf(`{"HostConfig":{"PortBindings":%s},"NetworkSettings":{"Ports":%s}}`, c.requested, c.bound)
		if err := json.Unmarshal([]byte(text), &in); err != nil {
			t.Fatal(err)
		}

		var got []string
		for _, b := range in.bound() {
			got = append(got, fmt.Sprint(b.Host, " ", b.First))
		}

		if strings.Join(got, ", ") != c.want {
			t.Errorf("%s: got %q, want %s", name, got, c.want)
		}
	}
}
