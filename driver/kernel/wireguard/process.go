package wireguard

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"
	"golang.zx2c4.com/wireguard/tun"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/confinement"
)

// userspaceDevice is a Device that encrypts packets in this process.
type userspaceDevice struct {
	*device.Device
	link  *link
	file  string
	saved *string // current contents of the file
}

// OpenUserspace starts a user-space WireGuard device on the named TUN device in the calling thread's network namespace,
// creating the TUN device if necessary. If file exists, the keys and peers of the previous process are restored from
// it.
func OpenUserspace(name string, file string, log logrus.FieldLogger) (Device, error) {
	l, err := openLink(name)
	if err != nil {
		return nil, err
	}
	logger := &device.Logger{Verbosef: device.DiscardLogf, Errorf: func(format string, args ...any) { log.Debugf(format, args...) }}
	d := userspaceDevice{device.NewDevice(l, socket{conn.NewDefaultBind()}, logger), l, file, new(string)}
	if err := d.resume(); err != nil {
		d.Close()
		return nil, err
	}
	if err := d.Up(); err != nil {
		d.Close()
		return nil, fmt.Errorf("start WireGuard on %s: %w", name, err)
	}
	d.startHandshakes()
	return d, nil
}

// resume restores the device's configuration from its file, if the file exists.
func (d userspaceDevice) resume() error {
	text, err := os.ReadFile(d.file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = d.IpcSet(string(text))
	}
	if err != nil {
		return fmt.Errorf("restore WireGuard keys: %w", err)
	}
	return nil
}

// startHandshakes initiates a handshake with every peer. The peers still use their session with the previous process,
// and would take 15 s to notice that it is gone.
func (d userspaceDevice) startHandshakes() {
	s, err := d.Read()
	if err != nil {
		return
	}
	for _, p := range s.Peers {
		if peer := d.LookupPeer(device.NoisePublicKey(p.Key)); peer != nil {
			_ = peer.SendHandshakeInitiation(false) // on failure, the next packet triggers another attempt
		}
	}
	time.AfterFunc(handshakeRetry, func() { d.retryHandshakes(s.Key) })
}

// handshakeRetry is how long a handshake after a restart may take before it is repeated.
const handshakeRetry = 300 * time.Millisecond

// retryHandshakes repeats the handshakes that have not completed. A key rotation restarts the devices of all hosts at
// once. If two hosts initiate a handshake simultaneously, both attempts fail, and WireGuard would retry only after 5 s.
// Only the host with the lower public key retries, so the second attempts cannot collide.
func (d userspaceDevice) retryHandshakes(own cluster.WireGuardKey) {
	text, err := d.IpcGet()
	if err != nil {
		return
	}
	for _, key := range handshakesToRetry(text, own) {
		if peer := d.LookupPeer(device.NoisePublicKey(key)); peer != nil { // A closed device has no peers.
			peer.ExpireCurrentKeypairs() // This also lifts the limit of one initiation in 5 s.
			_ = peer.SendHandshakeInitiation(false)
		}
	}
}

// handshakesToRetry returns the peers in a device's configuration text that have not completed a handshake and whose
// key is greater than own.
func handshakesToRetry(text string, own cluster.WireGuardKey) (keys []cluster.WireGuardKey) {
	for _, peer := range strings.Split(text, "\npublic_key=")[1:] {
		encoded, _, _ := strings.Cut(peer, "\n")
		key, err := parseKey(encoded)
		if err == nil && slices.Compare(own[:], key[:]) < 0 && strings.Contains(peer, "\nlast_handshake_time_sec=0\n") {
			keys = append(keys, key)
		}
	}
	return keys
}

func (d userspaceDevice) NewKeys(port uint16) error {
	key, err := newKey()
	if err != nil {
		return err
	}
	if err := d.set(deviceConfig(key, port)); err != nil {
		return err
	}
	return d.Save()
}

func (d userspaceDevice) Read() (State, error) {
	text, err := d.IpcGet()
	if err != nil {
		return State{}, fmt.Errorf("read WireGuard configuration: %w", err)
	}
	if err := d.save(text); err != nil { // a peer may have roamed, and this host may be the only side that can initiate
		return State{}, err
	}
	return parse(text)
}

func (d userspaceDevice) SetMTU(mtu int) { d.link.setMTU(mtu) }

func (d userspaceDevice) SetPeer(p Peer) error { return d.set(peerConfig(p)) }

func (d userspaceDevice) RemovePeer(key cluster.WireGuardKey) error {
	return d.set(removePeerConfig(key))
}

// set configures the device without updating the file.
func (d userspaceDevice) set(text string) error {
	if err := d.IpcSet(text); err != nil {
		return fmt.Errorf("configure WireGuard: %w", err)
	}
	return nil
}

func (d userspaceDevice) Save() error {
	text, err := d.IpcGet()
	if err != nil {
		return fmt.Errorf("save WireGuard keys: %w", err)
	}
	return d.save(text)
}

// save writes the configuration to the file for the next process, if it has changed.
func (d userspaceDevice) save(text string) error {
	text = persistentConfig(text)
	if d.file == "" || text == *d.saved {
		return nil
	}
	next := d.file + ".new"
	err := os.WriteFile(next, []byte(text), 0o600)
	if err == nil {
		err = os.Rename(next, d.file)
	}
	if err != nil {
		return fmt.Errorf("save WireGuard keys: %w", err)
	}
	*d.saved = text
	return nil
}

// RemoveKeys deletes the key file of a device that no longer exists.
func RemoveKeys(file string) error {
	if err := os.Remove(file); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("delete WireGuard keys: %w", err)
	}
	return nil
}

// persistentConfig removes the statistics from a device's configuration text, leaving what remains valid after a
// restart. It also sorts the peers, which the library lists in map order.
func persistentConfig(text string) string {
	parts := []string{""} // the device's section, then one section per peer
	for line := range strings.Lines(text) {
		switch key, _, _ := strings.Cut(line, "="); {
		case key == "public_key":
			parts = append(parts, line)
		case !strings.HasPrefix(key, "last_handshake") && key != "rx_bytes" && key != "tx_bytes":
			parts[len(parts)-1] += line
		}
	}
	slices.Sort(parts[1:])
	return strings.Join(parts, "")
}

// link wraps the TUN device for the WireGuard library. It caches the MTU, because the library would query the MTU in
// the network namespace of whichever thread it happens to run on.
type link struct {
	tun.Device
	fd     int
	events chan tun.Event

	mu     sync.Mutex
	mtu    int
	closed bool
}

// maxSegments is the maximum number of packets that one read can return. The library drops packets for which it has no
// buffer, so the kernel must split GSO packets with more segments (gso_features_check in net/core/dev.c).
const maxSegments = 64

func openLink(name string) (*link, error) {
	fd, err := openTUN(name)
	if err != nil {
		return nil, err
	}
	l := &link{fd: fd, events: make(chan tun.Event, 1)}
	found, err := netlink.LinkByName(name)
	if err == nil {
		l.mtu, err = found.Attrs().MTU, netlink.LinkSetGSOMaxSegs(found, maxSegments)
	}
	if err == nil {
		l.Device, _, err = tun.CreateUnmonitoredTUNFromFD(fd)
	}
	if err != nil {
		_ = unix.Close(fd)
		return nil, fmt.Errorf("set up TUN device %s: %w", name, err)
	}
	return l, nil
}

// Read reads all pending packets. The library reads one packet at a time, which yields a batch of segments only for
// plain TCP, but not for tunneled traffic.
func (l *link) Read(packets [][]byte, sizes []int, offset int) (n int, err error) {
	for more := true; more; {
		var got int
		got, err = l.Device.Read(packets[n:], sizes[n:], offset)
		n += got
		waits := []unix.PollFd{{Fd: int32(l.fd), Events: unix.POLLIN}}
		more = err == nil && len(packets)-n >= maxSegments
		if more {
			ready, failed := unix.Poll(waits, 0)
			more = ready == 1 && failed == nil && waits[0].Revents == unix.POLLIN
		}
	}
	return n, err
}

func (l *link) setMTU(mtu int) {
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

// Close is called exactly once, by the library. The library also calls it on its own if the TUN device is deleted.
func (l *link) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	close(l.events)
	return l.Device.Close()
}

// releaseTime is how long to wait for a TUN device that was just closed. The device stays busy until its last reader
// has returned and every child process forked while it was open has called exec.
const releaseTime = 2 * time.Second

// openTUN opens or creates a persistent TUN device, which continues to exist after it is closed.
func openTUN(name string) (int, error) {
	fd, err := openCloneDevice()
	if err != nil {
		return -1, err
	}
	request, err := unix.NewIfreq(name)
	if err == nil {
		request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_VNET_HDR)
		err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
		for end := time.Now().Add(releaseTime); errors.Is(err, unix.EBUSY) && time.Now().Before(end); {
			time.Sleep(5 * time.Millisecond)
			err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
		}
		if err == nil {
			err = unix.IoctlSetInt(fd, unix.TUNSETPERSIST, 1)
		}
	}
	if err != nil {
		_ = unix.Close(fd)
		return -1, fmt.Errorf("create TUN device %s: %w", name, err)
	}
	return fd, nil
}

var errNoTUNInContainer = errors.New("the kernel has no WireGuard, and the plugin cannot open /dev/net/tun because this host is an " +
	"unprivileged container; run `modprobe wireguard` on the machine that runs the container")

// openCloneDevice opens /dev/net/tun, through which TUN devices are created. A managed plugin has its own /dev without
// that file, so the fallback is a new mount of the kernel's devtmpfs.
func openCloneDevice() (int, error) {
	const path = "net/tun"
	fd, err := unix.Open(filepath.Join("/dev", path), unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err == nil {
		return fd, nil
	}

	if confinement.InUserNamespace() { // The kernel does not allow mounting devtmpfs there.
		return -1, errNoTUNInContainer
	}

	missing := fmt.Errorf("the kernel supports neither WireGuard nor TUN devices; run `modprobe wireguard`, or `modprobe tun` to encrypt in user space (%w)", err)
	fsContext, err := unix.Fsopen("devtmpfs", unix.FSOPEN_CLOEXEC)
	if err != nil {
		return -1, missing
	}
	defer unix.Close(fsContext)
	if err := unix.FsconfigCreate(fsContext); err != nil {
		return -1, missing
	}
	mounted, err := unix.Fsmount(fsContext, unix.FSMOUNT_CLOEXEC, 0)
	if err != nil {
		return -1, missing
	}
	defer unix.Close(mounted)
	if fd, err = unix.Openat(mounted, path, unix.O_RDWR|unix.O_CLOEXEC, 0); err != nil {
		return -1, missing
	}
	return fd, nil
}

// CheckUserspace returns an error if this process cannot create a user-space device.
func CheckUserspace() error {
	fd, err := openCloneDevice()
	if err == nil {
		err = unix.Close(fd)
	}
	return err
}

// socket wraps the library's UDP socket to retry packets that the library would drop but the kernel's WireGuard would
// send.
type socket struct{ conn.Bind }

// Send sends a batch of packets, and falls back to sending them one by one. The library sends a batch as one GSO
// packet. If the segments exceed the route's MTU, the kernel does not fragment them but returns EMSGSIZE, or EINVAL in
// older versions (udp_send_skb in net/ipv4/udp.c). Resending is safe because the peer drops duplicates.
func (s socket) Send(packets [][]byte, to conn.Endpoint) error {
	err := s.Bind.Send(packets, to)
	if !errors.Is(err, unix.EMSGSIZE) && !sourceGone(err) {
		return err
	}
	for i := range packets {
		err := s.Bind.Send(packets[i:i+1], to)
		if sourceGone(err) { // the library monitors routes only for its own socket type (device/sticky_linux.go)
			if to, err = s.ParseEndpoint(to.DstToString()); err == nil {
				err = s.Bind.Send(packets[i:i+1], to)
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// sourceGone reports whether err may mean that this host has lost the address or interface on which it last heard from
// the peer.
func sourceGone(err error) bool {
	return errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENETUNREACH) || errors.Is(err, unix.ENODEV)
}
