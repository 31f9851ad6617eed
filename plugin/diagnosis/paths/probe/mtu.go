package probe

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// socketOptions sets how a socket fragments its datagrams.
type socketOptions = func(network, address string, c syscall.RawConn) error

// headers returns the combined size of the IP and UDP headers for an address.
func headers(a netip.Addr) int {
	if a.Unmap().Is4() {
		return 20 + 8
	}
	return 40 + 8
}

// ProbeMTU sends an unfragmented IP packet of exactly size bytes and waits for the peer's reply. It tries up to three
// times within 0.9 s, or until ctx is canceled. A nil error means that the path to the peer carries packets of that
// size. The reverse path is not tested, but the Answer describes it.
func (pr *Prober) ProbeMTU(ctx context.Context, to netip.AddrPort, size int) (Answer, error) {
	to = unmap(to)
	answer, err := pr.probeMTU(ctx, to, size, neverFragment)
	if err != nil {
		return answer, fmt.Errorf("probe %s with a packet of %d bytes: %w", to, size, err)
	}
	return answer, nil
}

func (pr *Prober) probeMTU(ctx context.Context, to netip.AddrPort, size int, how socketOptions) (none Answer, _ error) {
	length := size - headers(to.Addr())
	if length < probeNamed || size > 65535 {
		return none, fmt.Errorf("size out of range (%d to 65535)", probeNamed+headers(to.Addr()))
	}
	p := probe{kind: probeRequest, length: uint16(length)}
	rand.Read(p.nonce[:])
	hex.Decode(p.host[:], []byte(pr.host()))
	datagram := p.encode(pr.key())

	if cluster.WireGuardNet.Contains(to.Addr()) {
		how = insideWireGuard(how)
	}

	conn, err := pr.dial(ctx, to, how)
	if err != nil {
		return none, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	answer := make([]byte, probeNamed) // larger than any reply
	for try := range probeTries {
		if _, err := conn.Write(datagram); err != nil {
			return none, explainProbe(ctx, to, size, try == 0, err)
		}
		conn.SetReadDeadline(time.Now().Add(probeWait))
		for {
			n, err := conn.Read(answer)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				break
			}
			if err != nil {
				return none, explainProbe(ctx, to, size, false, err)
			}
			if a, _, ok := pr.parse(answer[:n]); ok && !isRequest(a.kind) && a.nonce == p.nonce && a.length == p.length {
				return a.answer, nil
			}
		}
	}
	return none, fmt.Errorf("no answer to %d probes (the path MTU is lower, or a firewall drops UDP port %d)", probeTries, to.Port())
}

// explainProbe adds an explanation to a socket error. An error on the first write can only come from the local
// interface or route. Later errors come from ICMP messages sent by routers.
func explainProbe(ctx context.Context, to netip.AddrPort, size int, first bool, err error) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(err, syscall.EMSGSIZE) && first:
		return fmt.Errorf("packet of %d bytes exceeds the MTU of the interface or the route: %w", size, syscall.EMSGSIZE)
	case errors.Is(err, syscall.EMSGSIZE):
		return fmt.Errorf("packet of %d bytes exceeds the MTU of a link on the path: %w", size, syscall.EMSGSIZE)
	case errors.Is(err, syscall.ECONNREFUSED):
		return fmt.Errorf("nothing listens on UDP port %d of the remote host, or a firewall rejects it: %w", to.Port(), syscall.ECONNREFUSED)
	}
	return err
}

// neverFragment sets DF, so that a datagram is either sent whole or fails. The route's MTU and the kernel's cached path
// MTU apply only to IPv6, where the kernel also drops larger tunnel packets (ip6_fragment in net/ipv6/ip6_output.c).
func neverFragment(network, _ string, c syscall.RawConn) error {
	return control(c, func(fd int) error {
		if network == "udp6" {
			return unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_PMTUDISC_DO)
		}
		return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_PROBE)
	})
}

// insideWireGuard also binds the socket to the WireGuard device, and fails with ENODEV if there is none. A host can hold an
// encrypted network in the cluster state before it has the device, and the probe would then follow the default route.
func insideWireGuard(how socketOptions) socketOptions {
	return func(network, address string, c syscall.RawConn) error {
		if err := control(c, func(fd int) error { return unix.BindToDevice(fd, kernel.WireGuardLink) }); err != nil {
			return err
		}

		return how(network, address, c)
	}
}

// likeTunnels allows IPv4 datagrams to be fragmented, both locally and by routers, as tunnel packets are.
func likeTunnels(network, address string, c syscall.RawConn) error {
	if network == "udp6" {
		return neverFragment(network, address, c)
	}
	return control(c, func(fd int) error {
		return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_DONT)
	})
}

// DropsSize reports whether tunnel packets of the given size fail to reach a peer, whole or in fragments, although
// small packets arrive. It takes at most 3 s, and returns false if the result is uncertain.
func (pr *Prober) DropsSize(ctx context.Context, to netip.AddrPort, size int) bool {
	const small = 576
	if to = unmap(to); size <= small || size > 65535 {
		return false
	}
	_, err := pr.probeMTU(ctx, to, small, likeTunnels)
	return err == nil && pr.confirmSizeLimit(ctx, to, small, size, likeTunnels) == nil
}

// FindMTU uses binary search to find the largest size between low and high for which ProbeMTU succeeds. It fails if
// even low does not get through, if a result below high cannot be confirmed, or if ctx is canceled. Each size that is
// lost takes 0.9 s, so a search from 576 to 1500 takes at most 12 s.
func (pr *Prober) FindMTU(ctx context.Context, to netip.AddrPort, low, high int) (int, error) {
	if _, err := pr.ProbeMTU(ctx, to, low); err != nil {
		return 0, err
	}
	passes := func(size int) bool {
		_, err := pr.ProbeMTU(ctx, to, size)
		return err == nil
	}
	if low >= high || passes(high) {
		return max(low, high), nil
	}
	for low+1 < high && ctx.Err() == nil {
		if middle := (low + high) / 2; passes(middle) {
			low = middle
		} else {
			high = middle
		}
	}
	if ctx.Err() != nil {
		return 0, fmt.Errorf("find the MTU of the path to %s: %w", to, ctx.Err())
	}
	if err := pr.confirmSizeLimit(ctx, unmap(to), low, high, neverFragment); err != nil {
		return 0, fmt.Errorf("find the MTU of the path to %s: the MTU is changing, or the path loses packets of all sizes: %w", to, err)
	}
	return low, nil
}

func control(c syscall.RawConn, set func(fd int) error) error {
	var failed error
	if err := c.Control(func(fd uintptr) { failed = set(int(fd)) }); err != nil {
		return err
	}
	return failed
}

func unmap(a netip.AddrPort) netip.AddrPort { return netip.AddrPortFrom(a.Addr().Unmap(), a.Port()) }
