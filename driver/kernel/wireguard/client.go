package wireguard

import (
	"fmt"
	"os"
	"time"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"
)

// requestTimeout limits one request to the kernel's WireGuard implementation.
const requestTimeout = 20 * time.Second

// client is the part of wgctrl.Client that is used here.
type client interface {
	Device(name string) (*wgtypes.Device, error)
	ConfigureDevice(name string, c wgtypes.Config) error
	Close() error
}

// timedClient adds a timeout to wgctrl, which offers neither a deadline nor access to its socket. After a timeout it closes the
// socket, which ends the request, and opens a new one for the next request. It is not safe for concurrent use.
type timedClient struct {
	open    func() (client, error)
	current client // nil before the first request and after a timeout
}

// connect opens the socket if necessary. Opening it involves a request to the kernel, so the timeout applies.
func (t *timedClient) connect() (err error) {
	if t.current == nil {
		t.current, err = withTimeout(t.open, func(late client) { _ = late.Close() })
	}
	return err
}

func request[T any](t *timedClient, do func(client) (T, error)) (result T, err error) {
	if err := t.connect(); err != nil {
		return result, err
	}
	c := t.current
	if result, err = withTimeout(func() (T, error) { return do(c) }, func(T) {}); err == errTimeout {
		t.close()
	}
	return result, err
}

func (t *timedClient) close() {
	if t.current != nil {
		_ = t.current.Close()
		t.current = nil
	}
}

var errTimeout = fmt.Errorf("the kernel did not answer within %s: %w", requestTimeout, os.ErrDeadlineExceeded)

// withTimeout waits for do for at most requestTimeout. If do succeeds later, its result is passed to discard.
func withTimeout[T any](do func() (T, error), discard func(T)) (none T, _ error) {
	var result T
	done, abandoned := make(chan error), make(chan struct{})
	go func() {
		var err error
		result, err = do()
		select {
		case done <- err:
		case <-abandoned:
			if err == nil {
				discard(result)
			}
		}
	}()
	select {
	case err := <-done:
		return result, err
	case <-time.After(requestTimeout):
		close(abandoned)
		return none, errTimeout
	}
}
