package container

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
)

// maxPorts limits the ports of a Report, because an image can expose a range of thousands. Traefik uses the lowest port.
const maxPorts = 256

// Port is an exposed port in Docker's notation, such as 80/tcp.
type Port string

// Split returns the number and the protocol.
func (p Port) Split() (number uint16, protocol string) {
	text, protocol, _ := strings.Cut(string(p), "/")
	parsed, _ := strconv.ParseUint(text, 10, 16)

	return uint16(parsed), cmp.Or(protocol, "tcp")
}

// LowestPorts sorts ports by number, and returns at most maxPorts of them.
func LowestPorts(ports []Port) []Port {
	slices.SortFunc(ports, func(a, b Port) int {
		first, _ := a.Split()
		second, _ := b.Split()

		return cmp.Or(cmp.Compare(first, second), cmp.Compare(a, b))
	})

	return slices.Clone(ports[:min(len(ports), maxPorts)])
}
