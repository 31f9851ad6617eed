package wireguard

import (
	"fmt"
	"path/filepath"
	"sync"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/tun"
)

// link is the TUN device, as the library sees it. It is told its MTU: the library would ask for that in the network namespace
// of whichever thread it runs on.
type link struct {
	tun.Device
	fd     int
	events chan tun.Event

	mu     sync.Mutex
	mtu    int
	closed bool
}

// segments is how many packets one read may return. The library drops those that it has no buffers for, so the kernel has to
// cut up what has more (gso_features_check in net/core/dev.c).
const segments = 64

func openLink(name string) (*link, error) {
	fd, err := openTUN(name)
	if err != nil {
		return nil, err
	}
	l := &link{fd: fd, events: make(chan tun.Event, 1)}
	found, err := netlink.LinkByName(name)
	if err == nil {
		l.mtu, err = found.Attrs().MTU, netlink.LinkSetGSOMaxSegs(found, segments)
	}
	if err == nil {
		l.Device, _, err = tun.CreateUnmonitoredTUNFromFD(fd)
	}
	if err != nil {
		_ = unix.Close(fd)
		return nil, fmt.Errorf("use %s: %w", name, err)
	}
	return l, nil
}

// Read reads all packets that wait. The library reads one at a time, of which the kernel makes several segments only where
// they are of TCP itself, and not of a tunnel.
func (l *link) Read(packets [][]byte, sizes []int, offset int) (n int, err error) {
	for more := true; more; {
		var got int
		got, err = l.Device.Read(packets[n:], sizes[n:], offset)
		n += got
		waits := []unix.PollFd{{Fd: int32(l.fd), Events: unix.POLLIN}}
		more = err == nil && len(packets)-n >= segments
		if more {
			ready, failed := unix.Poll(waits, 0)
			more = ready == 1 && failed == nil && waits[0].Revents == unix.POLLIN
		}
	}
	return n, err
}

func (l *link) resized(mtu int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if mtu != l.mtu && !l.closed && len(l.events) == 0 {
		l.events <- tun.EventMTUUpdate
	}
	l.mtu = mtu
}

func (l *link) MTU() (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mtu, nil
}

func (l *link) Events() <-chan tun.Event { return l.events }

// Close is called once, by the library: also of its own accord, when somebody deleted the device.
func (l *link) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	close(l.events)
	return l.Device.Close()
}

// openTUN opens a TUN device that stays when it is closed.
func openTUN(name string) (int, error) {
	fd, err := openCloner()
	if err != nil {
		return -1, err
	}
	request, err := unix.NewIfreq(name)
	if err == nil {
		request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_VNET_HDR)
		if err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err == nil {
			err = unix.IoctlSetInt(fd, unix.TUNSETPERSIST, 1)
		}
	}
	if err != nil {
		_ = unix.Close(fd)
		return -1, fmt.Errorf("make the TUN device %s: %w", name, err)
	}
	return fd, nil
}

// openCloner opens what TUN devices are made by. A managed plugin has a /dev of its own without it, and may look at that of
// the kernel.
func openCloner() (int, error) {
	const path = "net/tun"
	fd, err := unix.Open(filepath.Join("/dev", path), unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err == nil {
		return fd, nil
	}
	missing := fmt.Errorf("the kernel has neither WireGuard nor TUN devices: load the module wireguard (modprobe wireguard), or tun: %w", err)
	space, err := unix.Fsopen("devtmpfs", unix.FSOPEN_CLOEXEC)
	if err != nil {
		return -1, missing
	}
	defer unix.Close(space)
	if err := unix.FsconfigCreate(space); err != nil {
		return -1, missing
	}
	mounted, err := unix.Fsmount(space, unix.FSMOUNT_CLOEXEC, 0)
	if err != nil {
		return -1, missing
	}
	defer unix.Close(mounted)
	if fd, err = unix.Openat(mounted, path, unix.O_RDWR|unix.O_CLOEXEC, 0); err != nil {
		return -1, missing
	}
	return fd, nil
}

// Possible reports whether this process can have a device.
func Possible() error {
	fd, err := openCloner()
	if err == nil {
		err = unix.Close(fd)
	}
	return err
}
