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
)

// inProcess is a device whose packets this process encrypts.
type inProcess struct {
	*device.Device
	link *link
	file string
	kept *string // what the file has
}

// InProcess opens a device of this process on the TUN device of that name, which it makes if need be, in the network
// namespace of the calling thread. What an earlier process had there goes on, if the file says so.
func InProcess(name string, file string, log logrus.FieldLogger) (Device, error) {
	l, err := openLink(name)
	if err != nil {
		return nil, err
	}
	logger := &device.Logger{Verbosef: device.DiscardLogf, Errorf: func(format string, args ...any) { log.Debugf(format, args...) }}
	d := inProcess{device.NewDevice(l, socket{conn.NewDefaultBind()}, logger), l, file, new(string)}
	if err := d.resume(); err != nil {
		d.Close()
		return nil, err
	}
	if err := d.Up(); err != nil {
		d.Close()
		return nil, fmt.Errorf("start WireGuard on %s: %w", name, err)
	}
	d.greet()
	return d, nil
}

// resume has the device be as the file says.
func (d inProcess) resume() error {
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

// greet begins to talk to all peers: they still use the session of the process before, and would notice after 15 s.
func (d inProcess) greet() {
	s, err := d.Read()
	if err != nil {
		return
	}
	for _, p := range s.Peers {
		if peer := d.LookupPeer(device.NoisePublicKey(p.Key)); peer != nil {
			_ = peer.SendHandshakeInitiation(false) // the next packet tries again
		}
	}
	time.AfterFunc(handshakeRetry, func() { d.retryHandshakes(s.Key) })
}

// handshakeRetry is how long a handshake after a restart may take before it is repeated.
const handshakeRetry = 300 * time.Millisecond

// retryHandshakes repeats the handshakes that have not completed. A key rotation restarts the devices of all hosts at once.
// If the handshakes of two hosts cross, both fail, and WireGuard would retry only after 5 s. Only the host with the lower
// public key repeats its handshake, so the second attempts cannot cross.
func (d inProcess) retryHandshakes(own cluster.WireGuardKey) {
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

// handshakesToRetry lists the peers in a device's text that have had no handshake and whose key is higher than own.
func handshakesToRetry(text string, own cluster.WireGuardKey) (keys []cluster.WireGuardKey) {
	for _, peer := range strings.Split(text, "\npublic_key=")[1:] {
		encoded, _, _ := strings.Cut(peer, "\n")
		key, err := keyIn(encoded)
		if err == nil && slices.Compare(own[:], key[:]) < 0 && strings.Contains(peer, "\nlast_handshake_time_sec=0\n") {
			keys = append(keys, key)
		}
	}
	return keys
}

func (d inProcess) NewKeys(port uint16) error {
	key, err := newKey()
	if err != nil {
		return err
	}
	if err := d.set(beginText(key, port)); err != nil {
		return err
	}
	return d.Save()
}

func (d inProcess) Read() (State, error) {
	text, err := d.IpcGet()
	if err != nil {
		return State{}, fmt.Errorf("read WireGuard configuration: %w", err)
	}
	if err := d.save(text); err != nil { // a peer moved, and may be one that only this host can greet
		return State{}, err
	}
	return parse(text)
}

func (d inProcess) Resized(mtu int) { d.link.resized(mtu) }

func (d inProcess) SetPeer(p Peer) error { return d.set(peerText(p)) }

func (d inProcess) RemovePeer(key cluster.WireGuardKey) error { return d.set(removeText(key)) }

// set changes the device, but not the file.
func (d inProcess) set(text string) error {
	if err := d.IpcSet(text); err != nil {
		return fmt.Errorf("configure WireGuard: %w", err)
	}
	return nil
}

func (d inProcess) Save() error {
	text, err := d.IpcGet()
	if err != nil {
		return fmt.Errorf("save WireGuard keys: %w", err)
	}
	return d.save(text)
}

// save writes the file for the next process, if something changed.
func (d inProcess) save(text string) error {
	text = lasting(text)
	if d.file == "" || text == *d.kept {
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
	*d.kept = text
	return nil
}

// Forget removes the file of a device that is gone.
func Forget(file string) error {
	if err := os.Remove(file); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("delete WireGuard keys: %w", err)
	}
	return nil
}

// lasting is what of a device's text stays true when the process ends. It sorts the peers, which the library has in a map.
func lasting(text string) string {
	parts := []string{""} // the device, and each peer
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
		return nil, fmt.Errorf("set up TUN device %s: %w", name, err)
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

// releaseTime is how long to wait for a device that was just closed. It is busy until the last reader has returned, and the last
// child that was forked meanwhile has begun its own program.
const releaseTime = 2 * time.Second

// openTUN opens a TUN device that stays when it is closed.
func openTUN(name string) (int, error) {
	fd, err := openCloner()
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

// openCloner opens what TUN devices are made by. A managed plugin has a /dev of its own without it, and may look at that of
// the kernel.
func openCloner() (int, error) {
	const path = "net/tun"
	fd, err := unix.Open(filepath.Join("/dev", path), unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err == nil {
		return fd, nil
	}
	missing := fmt.Errorf("the kernel supports neither WireGuard nor TUN devices; load the module wireguard (modprobe wireguard) or the module tun: %w", err)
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

// socket gets packets out that the library would give up, as the kernel's WireGuard does.
type socket struct{ conn.Bind }

// Send falls back to single packets. The library sends several as the segments of one, which the kernel does not fragment but
// refuses if the route carries less: with EMSGSIZE, older ones with EINVAL (udp_send_skb in net/ipv4/udp.c). The peer drops
// what it gets twice.
func (s socket) Send(packets [][]byte, to conn.Endpoint) error {
	err := s.Bind.Send(packets, to)
	if !errors.Is(err, unix.EMSGSIZE) && !sourceGone(err) {
		return err
	}
	for i := range packets {
		err := s.Bind.Send(packets[i:i+1], to)
		if sourceGone(err) { // the library watches routes only for its own kind of socket (device/sticky_linux.go)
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

// sourceGone reports whether an error may mean that this host lost the address or the link at which the peer reached it last.
func sourceGone(err error) bool {
	return errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENETUNREACH) || errors.Is(err, unix.ENODEV)
}
