package engine

import (
	"encoding/json"
	"fmt"
	"reflect"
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
		IsRequested: true, WantsIPv6: true, IsBound: true, HasIPv6NAT: true,
		BoundIPv6: []container.Port{"2525/tcp"},
		Gateways:  map[string]bool{"b": false, "c": true},
	}
	if got := in.publication(); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v", got, err)
	}
}
