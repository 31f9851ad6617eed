package engine

import (
	"encoding/json"
	"fmt"
	"testing"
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
		if err := json.Unmarshal([]byte(text), &in); err != nil || in.hasOpenPorts() != c.want {
			t.Errorf("%s: got %t, %v", name, in.hasOpenPorts(), err)
		}
	}
}
