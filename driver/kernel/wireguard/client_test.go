package wireguard

import (
	"errors"
	"os"
	"testing"
	"testing/synctest"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"
)

// fakeClient replies immediately or, if silent is set, blocks until it is closed, like a socket that gets no reply.
type fakeClient struct {
	silent bool
	closed chan struct{}
}

func (c fakeClient) Device(string) (*wgtypes.Device, error) {
	return &wgtypes.Device{ListenPort: 8476}, c.ConfigureDevice("", wgtypes.Config{})
}

func (c fakeClient) ConfigureDevice(string, wgtypes.Config) error {
	if c.silent {
		<-c.closed
		return os.ErrClosed
	}
	return nil
}

func (c fakeClient) Close() error { close(c.closed); return nil }

// TestRequestTimeout checks that a request without a reply fails, and that the next one uses a new socket. The test also fails
// if a goroutine stays blocked.
func TestRequestTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		silent := true
		d := kernelDevice{name: "is-w", client: &timedClient{open: func() (client, error) { return fakeClient{silent, make(chan struct{})}, nil }}}
		if _, err := d.Read(); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("Read: got %v, want a timeout", err)
		}
		if err := d.SetPeer(Peer{}); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("SetPeer: got %v, want a timeout", err)
		}
		silent = false
		if s, err := d.Read(); err != nil || s.Port != 8476 {
			t.Errorf("Read after the timeouts: %+v, %v", s, err)
		}
	})
}
