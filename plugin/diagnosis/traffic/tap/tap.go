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
)

// Port is the destination port of the test packets.
const Port = policy.TestPort

// Config describes one address of a container.
type Config struct {
	Sandbox    string
	Interface  string
	Addr       netip.Addr
	Parent     string // the interface of the host on which to observe arrivals, if they do not appear on Interface
	HasAllowTo bool   // an allow list restricts what the container sends
}

// Tap takes part in one test. It is not safe for concurrent use.
type Tap struct {
	config   Config
	ns       *os.File
	index    int
	mtu      int
	captures []*capture // on Config.Parent if it is set, and on Config.Interface
	sockets  []int
	queued   Kinds // the packets that the container's kernel has accepted for sending
	observer observer
}

// Open starts to capture packets on a container's interface.
func Open(c Config) (*Tap, error) {
	ns, err := sandbox.Open(c.Sandbox, sandbox.Dir)
	if err != nil {
		return nil, err
	}

	t := &Tap{config: c, ns: ns, observer: observer{own: c.Addr}}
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

	c, err := openCapture(index, observerFilter(t.config.Addr))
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

// Observe waits until the container's packets have left and the peer's packets have arrived, or until the deadline.
// Call Send first.
func (t *Tap) Observe(deadline time.Time) Observation {
	add := func(p packet, _ int) { t.observer.add(p) }
	hasArrived := func() bool { return t.observer.observation().Arrived == AllKinds }
	isDone := func() bool { return hasArrived() && t.observer.seen.Sent&t.queued == t.queued }

	isComplete := true
	if t.config.Parent != "" {
		isComplete = t.captures[0].read(deadline, add, hasArrived)
	}

	inside := t.captures[len(t.captures)-1]
	if !inside.read(deadline, add, isDone) || !isComplete {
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
