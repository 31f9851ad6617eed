//go:build kernel

package api

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

func newServer(t *testing.T) *Server {
	s := New(Config{Dir: t.TempDir(), refusalTime: 2 * time.Second, probeInterval: 50 * time.Millisecond, probeTimeout: 500 * time.Millisecond})
	t.Cleanup(s.Close)

	return s
}

func connect(ns *lantest.Namespace) (conn net.Conn, err error) {
	err = ns.In(func() (err error) {
		conn, err = net.DialTimeout("tcp", Address, 10*time.Second)
		return err
	})

	return conn, err
}

// ping sends a request on a connection, and checks the status of the answer.
func ping(conn net.Conn, timeout time.Duration, status string) error {
	conn.SetDeadline(time.Now().Add(timeout))
	fmt.Fprint(conn, "GET /_ping HTTP/1.0\r\n\r\n")

	answer, err := io.ReadAll(conn)
	if err == nil && !strings.HasPrefix(string(answer), "HTTP/1.0 "+status) {
		return fmt.Errorf("got %q, want status %s", answer, status)
	}

	return err
}

func awaitStatus(t *testing.T, ns *lantest.Namespace, status string) {
	t.Helper()

	lantest.Await(t, "status "+status, func() error {
		conn, err := connect(ns)
		if err != nil {
			return err
		}
		defer conn.Close()

		return ping(conn, 10*time.Second, status)
	})
}

func awaitClosed(t *testing.T, ns *lantest.Namespace) {
	t.Helper()

	lantest.Await(t, "a closed port", func() error {
		conn, err := connect(ns)
		if errors.Is(err, syscall.ECONNREFUSED) {
			return nil
		}
		if err == nil {
			conn.Close()
		}

		return fmt.Errorf("connecting returns %v", err)
	})
}

func awaitError(t *testing.T, s *Server, path, want string) {
	t.Helper()

	lantest.Await(t, "the error "+want, func() error {
		if got := fmt.Sprint(s.Errors()[path]); !strings.Contains(got, want) {
			return errors.New(got)
		}

		return nil
	})
}

func TestListenerLife(t *testing.T) {
	s, ns := newServer(t), lantest.NewNamespace(t)
	path := filepath.Join(t.TempDir(), "sandbox")
	apply := func(access Access) { s.Apply(map[string]Access{path: access}) }

	// The sandbox appears later, and its loopback interface comes up last.
	ns.Sh("ip link set lo down; ip address flush dev lo")
	apply(Access{})

	if err := errors.Join(s.Await(t.Context(), path), os.Symlink(ns.Path(), path), s.Await(t.Context(), path)); err != nil {
		t.Fatal(err)
	}

	ns.Sh("ip link set lo up")

	held, err := connect(ns)
	if err != nil {
		t.Fatal(err)
	}
	defer held.Close()

	time.AfterFunc(100*time.Millisecond, func() { apply(Access{IsDenied: true}) })
	if err := ping(held, 10*time.Second, "403"); err != nil {
		t.Fatal(err)
	}

	awaitClosed(t, ns)

	apply(Access{View: viewOf()})
	awaitStatus(t, ns, "200")

	s.Apply(nil)
	awaitClosed(t, ns)

	apply(Access{View: viewOf()})
	awaitStatus(t, ns, "200")

	s.Close()
	apply(Access{View: viewOf()})
	awaitClosed(t, ns)
}

func TestListenerProblems(t *testing.T) {
	s, ns := newServer(t), lantest.NewNamespace(t)

	var own net.Listener
	if err := ns.In(func() (err error) { own, err = net.Listen("tcp", ":7954"); return err }); err != nil {
		t.Fatal(err)
	}

	s.Apply(map[string]Access{ns.Path(): {IsDenied: true}})
	if err := errors.Join(s.Await(t.Context(), ns.Path()), s.Errors()[ns.Path()]); err != nil {
		t.Errorf("a container that is not a reader has the problem %v", err)
	}

	s.Apply(map[string]Access{ns.Path(): {View: viewOf()}})
	awaitError(t, s, ns.Path(), "address already in use")

	own.Close()
	awaitStatus(t, ns, "200")
	awaitError(t, s, ns.Path(), "<nil>")

	ns.Sh("nft 'add table inet own; add chain inet own in { type filter hook input priority 0; policy drop; }'")
	awaitError(t, s, ns.Path(), "test connection")

	ns.Sh("nft delete table inet own")
	awaitError(t, s, ns.Path(), "<nil>")
}

func TestConnectionLimit(t *testing.T) {
	s, ns := newServer(t), lantest.NewNamespace(t)
	s.Apply(map[string]Access{ns.Path(): {View: viewOf()}})
	awaitStatus(t, ns, "200")

	var conns []net.Conn
	for range maxConnections + 2 {
		conn, err := connect(ns)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		conns = append(conns, conn)
	}

	if err := ping(conns[maxConnections], 300*time.Millisecond, "200"); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("a connection beyond the limit gets %v, want no answer yet", err)
	}

	for _, conn := range conns[:maxConnections] {
		conn.Close()
	}

	if err := ping(conns[maxConnections+1], 10*time.Second, "200"); err != nil {
		t.Error(err)
	}
}
