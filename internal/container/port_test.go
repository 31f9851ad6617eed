package container

import (
	"fmt"
	"testing"
)

func TestLowestPorts(t *testing.T) {
	ports := []Port{"443/udp", "80", "443/tcp"}
	for n := 20_000; n >= 10_000; n-- {
		ports = append(ports, Port(fmt.Sprint(n, "/udp")))
	}

	lowest := LowestPorts(ports)
	if got := fmt.Sprint(len(lowest), lowest[:4]); got != "256 [80 443/tcp 443/udp 10000/udp]" {
		t.Errorf("got %s", got)
	}

	if number, protocol := lowest[0].Split(); number != 80 || protocol != "tcp" {
		t.Errorf("a port without a protocol is %d/%s", number, protocol)
	}
}
