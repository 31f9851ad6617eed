package portmap

import (
	"errors"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/container"
)

// This file handles the ports that Docker reserves itself.

// Port forwards a port of the host to a container.
type Port = kernel.PublishedPort

// Requests converts the bindings of a container.
func Requests(bindings []container.Binding) (out []Request) {
	for _, b := range bindings {
		out = append(out, Request(b))
	}

	return out
}

// Bindings is the inverse of Requests.
func Bindings(requests []Request) (out []container.Binding) {
	for _, r := range requests {
		out = append(out, container.Binding(r))
	}

	return out
}

// IsDynamic reports whether the host port has yet to be chosen.
func (r Request) IsDynamic() bool { return r.First == 0 || r.First != r.Last }

// LacksSockets reports whether the kernel can forward the request's protocol, but Docker could not reserve the port.
func (r Request) LacksSockets() bool {
	if r.Proto != "sctp" {
		return false
	}

	socket, err := openSocket(r.Proto, netip.AddrPortFrom(netip.IPv4Unspecified(), 0), false)
	if err == nil {
		socket.Close()
	}

	return err != nil
}

// HasExposedPorts reports whether the options of Join contain a port that Docker would list.
func HasExposedPorts(options map[string]any) bool {
	var list []struct{}

	return readOption(options, intent.DockerPrefix+"endpoint.exposedports", &list) != nil || len(list) > 0
}

// Translate returns the ports that lead to a container's addresses for the requests whose host ports are known. Unless Docker has
// confirmed the requests, a request for all addresses counts only if Docker has bound them all, because its bridge may have a
// default address.
func Translate(requests []Request, addrs []netip.Addr, isConfirmed bool) (out []Port) {
	for _, r := range requests {
		if r.IsDynamic() || len(addrs) == 0 {
			continue
		}
		if !isConfirmed && !r.Host.IsValid() && !isBoundEverywhere(r.Proto, r.First) {
			continue
		}

		pairs, _ := addressPairs(r, addrs) // The other family belongs to another endpoint, or to docker-proxy.
		for _, p := range pairs {
			p.Host = netip.AddrPortFrom(p.Host.Addr(), r.First)
			out = append(out, p)
		}
	}

	slices.SortFunc(out, func(a, b Port) int { return kernel.CompareKeys(a.Key(), b.Key()) })

	return slices.Compact(out)
}

// isBoundEverywhere reports whether a socket has a port on all IPv4 addresses. It tries an address that nobody binds by itself.
func isBoundEverywhere(proto string, port uint16) bool {
	socket, err := openSocket(proto, netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 105, 105, 105}), port), false)
	if err == nil {
		socket.Close()
	}

	return errors.Is(err, unix.EADDRINUSE)
}
