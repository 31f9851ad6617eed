package tap

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/internal/sandbox/nsprobe"
)

// Port is the destination port of the test packets that no application receives.
const Port = policy.TestPort

// answerTime is how long the kernel of a container may need to answer a packet.
const answerTime = 100 * time.Millisecond

// Config describes one address of a container.
type Config struct {
	Sandbox    string
	Interface  string
	Addr       netip.Addr
	Parent     string // the interface of the host on which to observe arrivals, if they do not appear on Interface
	HasAllowTo bool   // an allow list restricts what the container sends
	Token      Token  // the same at both ends
	IsThorough bool   // Sockets also lists TCP connections and UDP sockets
}

// maxConnections limits the time that a container with many connections costs.
const maxConnections = 500

// Sockets are the sockets of a container's applications.
type Sockets struct{ TCP, UDP []nsprobe.Socket }

// readSockets reads the sockets in the namespace of the calling thread. Without them, the tests only use Port.
func readSockets(isThorough bool) (s Sockets) {
	if !isThorough {
		s.TCP, _ = nsprobe.Sockets("tcp", 0)
		return s
	}

	s.TCP, _ = nsprobe.Sockets("tcp", maxConnections)
	s.UDP, _ = nsprobe.Sockets("udp", 0)

	return s
}

// SocketsOf returns the sockets in a sandbox, or none if the sandbox is gone.
func SocketsOf(path string) (s Sockets) {
	if ns, err := sandbox.Open(path, sandbox.Dir); err == nil {
		defer ns.Close()

		_ = sandbox.Enter(int(ns.Fd()), func() error {
			s = readSockets(true)
			return nil
		})
	}

	return s
}

// Tap takes part in one test. It is not safe for concurrent use.
type Tap struct {
	config   Config
	ns       *os.File
	index    int
	mtu      int
	captures []*capture // on Config.Parent if it is set, and on Config.Interface
	sockets  []int
	programs Sockets
	queued   Kinds // the packets that the container's kernel has accepted for sending
	observer observer
}

// Open starts to capture packets on a container's interface.
func Open(c Config) (*Tap, error) {
	ns, err := sandbox.Open(c.Sandbox, sandbox.Dir)
	if err != nil {
		return nil, err
	}

	t := &Tap{config: c, ns: ns, observer: observer{own: c.Addr, token: c.Token}}
	if c.Parent != "" {
		_, _, err = t.capture(c.Parent)
	}
	if err == nil {
		err = sandbox.Enter(int(ns.Fd()), t.openInside)
	}
	if err != nil {
		t.Close()
		return nil, fmt.Errorf("capture packets of %s: %w", c.Addr, err)
	}

	return t, nil
}

func (t *Tap) openInside() (err error) {
	if err := checkPort(t.config.Addr); err != nil {
		return err
	}

	t.programs = readSockets(t.config.IsThorough)
	t.index, t.mtu, err = t.capture(t.config.Interface)

	return err
}

// portCheck serializes checkPort, which would otherwise mistake another test for an application.
var portCheck sync.Mutex

// checkPort returns an error if the container lacks the address, or if an application would receive the datagrams.
func checkPort(addr netip.Addr) error {
	portCheck.Lock()
	defer portCheck.Unlock()

	fd, err := openSocket(addr, unix.SOCK_DGRAM)
	if err != nil {
		return err
	}
	defer unix.Close(fd)

	if err := unix.Bind(fd, socketAddress(addr, Port)); err != nil && !errors.Is(err, unix.EACCES) {
		return fmt.Errorf("check UDP port %d: %w", Port, err)
	}

	return nil
}

// capture adds a capture on an interface in the namespace of the calling thread.
func (t *Tap) capture(name string) (index, mtu int, err error) {
	if index, mtu, err = lookUp(name); err != nil {
		return 0, 0, fmt.Errorf("look up interface %s: %w", name, err)
	}

	c, err := openCapture(index, mtu, observerFilter(t.config.Addr, t.config.Token))
	if err != nil {
		return 0, 0, err
	}

	t.captures = append(t.captures, c)

	return index, mtu, nil
}

// lookUp returns the index and the MTU of an interface that is up.
func lookUp(name string) (index, mtu int, err error) {
	fd, err := openSocket(netip.IPv4Unspecified(), unix.SOCK_DGRAM)
	if err != nil {
		return 0, 0, err
	}
	defer unix.Close(fd)

	request, err := unix.NewIfreq(name)
	if err != nil {
		return 0, 0, err
	}

	if err := unix.IoctlIfreq(fd, unix.SIOCGIFFLAGS, request); err != nil {
		return 0, 0, err
	}
	if request.Uint16()&unix.IFF_UP == 0 {
		return 0, 0, unix.ENETDOWN
	}

	if err := unix.IoctlIfreq(fd, unix.SIOCGIFINDEX, request); err != nil {
		return 0, 0, err
	}

	index = int(request.Uint32())
	err = unix.IoctlIfreq(fd, unix.SIOCGIFMTU, request)

	return index, int(request.Uint32()), err
}

// MTU returns the MTU of the container's interface.
func (t *Tap) MTU() int { return t.mtu }

// Sockets returns the sockets that the container had when the tap was opened.
func (t *Tap) Sockets() Sockets { return t.programs }

// Observe waits until the container's packets have left, the expected packets of the peer have arrived, and the
// handshakes are answered, or until the deadline. Call Send first.
func (t *Tap) Observe(expected Kinds, deadline time.Time) Observation {
	add := func(p packet, _ int) { t.observer.add(p) }

	hasArrived := func() bool {
		seen := t.observer.observation()
		isAnswered := seen.Connected || t.queued&Handshake == 0

		return seen.Arrived&expected == expected && isAnswered
	}

	isDone := func() bool {
		seen := t.observer.observation()
		return hasArrived() && seen.Sent&t.queued == t.queued
	}

	isComplete := true
	if t.config.Parent != "" {
		isComplete = t.captures[0].read(deadline, add, hasArrived)
	}

	inside := t.captures[len(t.captures)-1]
	isComplete = inside.read(deadline, add, isDone) && isComplete

	if hasAnswered := func() bool { return t.observer.observation().Ignored == 0 }; !hasAnswered() {
		isComplete = inside.read(time.Now().Add(answerTime), add, hasAnswered) && isComplete
	}

	if !isComplete {
		return Observation{Unreliable: true}
	}

	return t.observer.observation()
}

// Close releases the sockets and the namespace.
func (t *Tap) Close() {
	for _, fd := range t.sockets {
		_ = unix.Close(fd)
	}
	for _, c := range t.captures {
		c.close()
	}

	_ = t.ns.Close()
}
