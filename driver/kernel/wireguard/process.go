package wireguard

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/sirupsen/logrus"
	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"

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
		return nil, fmt.Errorf("begin with WireGuard on %s: %w", name, err)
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
		return fmt.Errorf("go on with the keys of WireGuard: %w", err)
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
}

func (d inProcess) Begin(port uint16) error {
	key, err := newKey()
	if err != nil {
		return err
	}
	return d.set(beginText(key, port))
}

func (d inProcess) Read() (State, error) {
	text, err := d.IpcGet()
	if err != nil {
		return State{}, fmt.Errorf("read WireGuard: %w", err)
	}
	if err := d.keep(text); err != nil { // a peer moved, and may be one that only this host can greet
		return State{}, err
	}
	return parse(text)
}

func (d inProcess) Resized(mtu int) { d.link.resized(mtu) }

func (d inProcess) SetPeer(p Peer) error { return d.set(peerText(p)) }

func (d inProcess) RemovePeer(key cluster.TunnelKey) error { return d.set(removeText(key)) }

// set changes the device, and then the file.
func (d inProcess) set(text string) error {
	if err := d.IpcSet(text); err != nil {
		return fmt.Errorf("configure WireGuard: %w", err)
	}
	text, err := d.IpcGet()
	if err != nil {
		return fmt.Errorf("keep the keys of WireGuard: %w", err)
	}
	return d.keep(text)
}

// keep writes the file for the next process, if something changed.
func (d inProcess) keep(text string) error {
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
		return fmt.Errorf("keep the keys of WireGuard: %w", err)
	}
	*d.kept = text
	return nil
}

// Forget removes the file of a device that is gone.
func Forget(file string) error {
	if err := os.Remove(file); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("forget the keys of WireGuard: %w", err)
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
