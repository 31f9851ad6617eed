package memnet

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"syscall"
	"testing"

	"golang.org/x/net/nettest"
)

var address = netip.MustParseAddrPort("192.0.2.1:7950")

func TestConn(t *testing.T) {
	nettest.TestConn(t, func() (net.Conn, net.Conn, func(), error) {
		client, server := connect(address, address)
		stop := func() {
			client.Close()
			server.Close()
		}
		return client, server, stop, nil
	})
}

func TestPort(t *testing.T) {
	var network Network

	l, err := network.Listen(address)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := network.Listen(address); !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("listen on an open port: %v", err)
	}

	pending, err := network.Dial(t.Context(), address.Addr(), address)
	if err != nil {
		t.Fatal(err)
	}

	l.Close()
	if _, err := pending.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("read from a connection that was never accepted: %v", err)
	}
	if _, err := network.Dial(t.Context(), address.Addr(), address); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("connect to a closed port: %v", err)
	}
}
