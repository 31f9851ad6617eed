package enforce

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"sync"
	"time"
	"unsafe"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/confinement"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// queues reserves the queues of a sandbox's interfaces. A program with the capability NET_RAW could otherwise bind an
// AF_XDP socket to a queue and send frames that no netfilter hook sees (__dev_direct_xmit in net/core/dev.c). Only one
// socket can be bound to a queue. The reserving sockets are idle, and do not affect traffic.
type queues struct {
	mu       sync.Mutex
	reserved map[queue]*reservation
	failed   error     // why a queue could not be reserved
	since    time.Time // when reserving began to fail
}

type queue struct{ link, id int }

type reservation struct {
	socket int
	memory []byte
}

// reserve reserves the queues of all interfaces that are up in the network namespace of the calling thread.
func (q *queues) reserve() {
	q.mu.Lock()
	defer q.mu.Unlock()
	links, failed := dump(netlink.LinkList)
	if failed != nil {
		return // keep the reservations; the caller has just reported any lasting error
	}
	before := q.reserved
	q.reserved = map[queue]*reservation{}
	for _, l := range links {
		a := l.Attrs()
		for id := 0; a.Flags&net.FlagUp != 0 && id < max(a.NumRxQueues, a.NumTxQueues); id++ {
			key := queue{a.Index, id}
			r, err := before[key], error(nil)
			if r != nil && r.isBound() {
				delete(before, key)
			} else {
				r, err = reserve(key)
			}
			if err == nil {
				q.reserved[key] = r
				continue
			}
			// The kernel has no AF_XDP, the interface uses fewer queues than it could, or the interface has just gone.
			if !errors.Is(err, unix.EAFNOSUPPORT) && (id == 0 || !errors.Is(err, unix.EINVAL)) && !errors.Is(err, unix.ENODEV) {
				failed = fmt.Errorf("AF_XDP sockets cannot be blocked on %s: %w", a.Name, err)
			}
			break
		}
	}
	for r := range maps.Values(before) {
		r.release()
	}
	if q.failed == nil {
		q.since = time.Now()
	}
	q.failed = failed
}

// err returns why a queue is not reserved. It ignores recent failures, because the kernel releases the
// sockets of a previous instance with a delay.
func (q *queues) err() error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if time.Since(q.since) < 3*nftconn.ResyncInterval {
		return nil
	}
	return q.failed
}

// lacksQueue reports whether the last attempt to reserve the queues has failed.
func (q *queues) lacksQueue() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.failed != nil
}

func (q *queues) close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for r := range maps.Values(q.reserved) {
		r.release()
	}
	q.reserved, q.failed = nil, nil
}

// reserve binds the smallest possible AF_XDP socket to a queue.
func reserve(q queue) (*reservation, error) {
	confinement.RaiseMemlock()

	fd, err := unix.Socket(unix.AF_XDP, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	r := &reservation{socket: fd}
	if err := r.bind(q); err != nil {
		r.release()
		return nil, err
	}
	return r, nil
}

func (r *reservation) bind(q queue) (err error) {
	size := os.Getpagesize()
	if r.memory, err = unix.Mmap(-1, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS); err != nil {
		return err
	}
	region := unix.XDPUmemReg{Addr: uint64(uintptr(unsafe.Pointer(&r.memory[0]))), Len: uint64(size), Size: uint32(size)}

	err = unix.SetsockoptString(r.socket, unix.SOL_XDP, unix.XDP_UMEM_REG, unsafe.String((*byte)(unsafe.Pointer(&region)), unsafe.Sizeof(region)))
	if errors.Is(err, unix.ENOBUFS) { // The page counts as locked memory (xdp_umem_account_pages in the kernel).
		return confinement.MemlockExceeded()
	}
	if err != nil {
		return err
	}

	for _, ring := range []int{unix.XDP_UMEM_FILL_RING, unix.XDP_UMEM_COMPLETION_RING, unix.XDP_TX_RING} {
		if err := unix.SetsockoptInt(r.socket, unix.SOL_XDP, ring, 1); err != nil {
			return err
		}
	}
	return unix.Bind(r.socket, &unix.SockaddrXDP{Flags: unix.XDP_COPY, Ifindex: uint32(q.link), QueueID: uint32(q.id)})
}

// isBound reports whether the interface still exists. Its successor can have the same index, so only the socket's error
// shows the deletion (xsk_notifier in net/xdp/xsk.c). Reading the error clears it.
func (r *reservation) isBound() bool {
	pending, err := unix.GetsockoptInt(r.socket, unix.SOL_SOCKET, unix.SO_ERROR)

	return err == nil && pending == 0
}

// release closes the socket in the background, because the kernel blocks the call for an RCU grace period.
func (r *reservation) release() {
	go func() {
		_ = unix.Close(r.socket)
		_ = unix.Munmap(r.memory) // fails only if nothing was mapped
	}()
}
