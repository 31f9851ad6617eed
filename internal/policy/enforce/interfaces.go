package enforce

import (
	"encoding/binary"
	"errors"
	"net"
	"os"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// subscribe opens a socket that receives a message whenever an interface or an address changes in the network namespace
// of the calling thread.
func subscribe() (*os.File, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_ROUTE)
	if err != nil {
		return nil, err
	}
	events := os.NewFile(uintptr(fd), "netlink")
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK, Groups: unix.RTMGRP_LINK | unix.RTMGRP_IPV4_IFADDR | unix.RTMGRP_IPV6_IFADDR}); err != nil {
		return nil, errors.Join(err, events.Close())
	}
	return events, nil
}

// awaitEvents waits for a message and discards all pending messages, because the caller reads the whole state anyway.
// mayHaveDeleted reports whether an interface may have been deleted. isOpen is false if the socket was closed.
func awaitEvents(events *os.File) (mayHaveDeleted, isOpen bool) {
	raw, err := events.SyscallConn()
	if err != nil {
		return false, false
	}

	err = raw.Read(func(fd uintptr) (received bool) {
		for {
			var header [unix.SizeofNlMsghdr]byte

			_, err := unix.Read(int(fd), header[:])
			if err != nil && err != unix.ENOBUFS && err != unix.EINTR {
				return received
			}

			received = true

			if err == unix.ENOBUFS || binary.NativeEndian.Uint16(header[4:]) == unix.RTM_DELLINK {
				mayHaveDeleted = true
			}
		}
	})

	return mayHaveDeleted, err == nil
}

// dump repeats a netlink dump that a concurrent change has interrupted.
func dump[T any](read func() ([]T, error)) (out []T, err error) {
	for range 20 {
		if out, err = read(); !errors.Is(err, netlink.ErrDumpInterrupted) {
			break
		}
	}
	return out, err
}

func allAddrs() ([]netlink.Addr, error) { return netlink.AddrList(nil, netlink.FAMILY_ALL) }

// readInterfaces returns the Ethernet interfaces that are up in the network namespace of the calling thread. Docker
// brings an interface up after it has assigned the addresses, so reading the addresses last finds all of them.
func readInterfaces() (out []policy.Observed, err error) {
	links, err := dump(netlink.LinkList)
	if err != nil {
		return nil, err
	}
	addrs, err := dump(allAddrs)
	if err != nil {
		return nil, err
	}
	for _, l := range links {
		a := l.Attrs()
		if a.Flags&net.FlagUp == 0 || a.EncapType != "ether" || len(a.HardwareAddr) != 6 {
			continue
		}
		i := policy.Observed{Index: a.Index, Name: a.Name, Kind: l.Type(), MAC: [6]byte(a.HardwareAddr)}
		for _, addr := range addrs {
			p := ipconv.Prefix(addr.IPNet)
			isIPv6LinkLocal := p.Addr().Is6() && p.Addr().IsLinkLocalUnicast()
			if addr.LinkIndex != a.Index || isIPv6LinkLocal {
				continue
			}
			if i.Addrs = append(i.Addrs, p); addr.Flags&unix.IFA_F_PERMANENT != 0 {
				i.Assigned = append(i.Assigned, p)
			}
		}
		out = append(out, i)
	}
	return out, nil
}

// readHost returns the addresses of the network namespace in which the process runs. It uses a new goroutine, because
// the caller's thread is in a sandbox.
func readHost() (host policy.Host, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		var addrs []netlink.Addr
		if addrs, err = dump(allAddrs); err != nil {
			return
		}
		gwbridge, missing := netlink.LinkByName("docker_gwbridge")
		if missing != nil && !errors.As(missing, new(netlink.LinkNotFoundError)) {
			err = missing
			return
		}
		for _, a := range addrs {
			p := ipconv.Prefix(a.IPNet)
			if p.Addr().Is6() && p.Addr().IsLinkLocalUnicast() {
				continue
			}
			if host.Addrs = append(host.Addrs, p); missing == nil && a.LinkIndex == gwbridge.Attrs().Index {
				host.Gwbridge = append(host.Gwbridge, p)
			}
		}
	}()
	<-done
	return host, err
}
