package replica

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"time"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// pipeListener is an in-memory listener.
type pipeListener struct {
	calls chan net.Conn
	done  chan struct{}
	close func()
}

func newPipeListener() *pipeListener {
	w := &pipeListener{calls: make(chan net.Conn), done: make(chan struct{})}
	w.close = sync.OnceFunc(func() { close(w.done) })
	return w
}

func (w *pipeListener) Accept() (net.Conn, error) {
	select {
	case c := <-w.calls:
		return c, nil
	case <-w.done:
		return nil, net.ErrClosed
	}
}

func (w *pipeListener) Close() error { w.close(); return nil }
func (*pipeListener) Addr() net.Addr { return serverAddr("") }

// call opens a connection on behalf of host, and returns the dialer's end.
func (w *pipeListener) call(host cluster.HostID) (net.Conn, error) {
	here, there := net.Pipe()
	select {
	case w.calls <- peerConn{there, host}:
		return here, nil
	case <-w.done:
		return nil, net.ErrClosed
	}
}

// peerConn is a connection that reports the host that opened it.
type peerConn struct {
	net.Conn
	by cluster.HostID
}

func (c peerConn) Peer() cluster.HostID { return c.by }

func TestHandshake(t *testing.T) {
	for _, test := range []struct {
		name   string
		to     raft.ServerID
		change func(dialer, acceptor *conns)
		want   string // substring of the dialer's error
	}{
		{"success", "b.1", func(_, _ *conns) {}, ""},
		{"its log is gone", "b.0", func(_, _ *conns) {}, "b.0 no longer exists on this host"},
		{"no member", "b.1", func(_, b *conns) { b.admit = func(raft.ServerID) bool { return false } }, "not in any Raft configuration"},
		{"it speaks for another", "b.1", func(a, _ *conns) {
			a.handshake = func(to string) rpc.Handshake { return rpc.Handshake{To: to, Own: rpc.LogState{Server: "c.1"}} }
		}, "runs on another host"},
		{"the dialer was rolled back", "b.1", func(_, b *conns) { b.check = func(rpc.Handshake) error { return ErrRolledBack } }, "rolled back"},
		{"the acceptor was rolled back", "b.1", func(a, _ *conns) { a.check = func(rpc.Handshake) error { return ErrRolledBack } }, "rolled back"},
		{"another server answers", "b.1", func(_, b *conns) {
			b.handshake = func(to string) rpc.Handshake { return rpc.Handshake{To: to, Own: rpc.LogState{Server: "b.2"}} }
		}, "a different server responded: b.2"},
	} {
		t.Run(test.name, func(t *testing.T) {
			w := newPipeListener()
			open := func(id raft.ServerID) *conns {
				return newConns(connConfig{
					server: id, listener: newPipeListener(),
					handshake: func(to string) rpc.Handshake { return rpc.Handshake{To: to, Own: rpc.LogState{Server: string(id)}} },
					sent:      func(rpc.Handshake) {}, check: func(rpc.Handshake) error { return nil },
					admit: func(raft.ServerID) bool { return true },
				})
			}
			a, b := open("a.1"), open("b.1")
			b.listener = w
			a.dial = func(_ context.Context, host cluster.HostID) (net.Conn, error) {
				if host != "b" {
					return nil, errors.New("unknown host")
				}
				return w.call("a")
			}
			test.change(a, b)
			b.open()
			defer a.Close()
			defer b.Close()
			conn, err := a.Dial(storage.RaftAddress(test.to), 5*time.Second)
			if test.want != "" {
				if err == nil || !strings.Contains(err.Error(), test.want) {
					t.Fatalf("%v, want %q", err, test.want)
				}
				return
			}
			if err != nil {
				t.Fatal(err)
			}
			other, err := b.Accept()
			if err != nil {
				t.Fatal(err)
			}
			go conn.Write([]byte("raft"))
			got := [4]byte{}
			if _, err := io.ReadFull(other, got[:]); err != nil || string(got[:]) != "raft" {
				t.Errorf("read %q: %v", got, err)
			}
			if a.Addr().String() != "a.1" {
				t.Errorf("raft takes %q for the address", a.Addr())
			}
		})
	}
}

// bufferConn is a connection that reads back the data written to it.
type bufferConn struct {
	net.Conn
	bytes.Buffer
}

func (t *bufferConn) Read(b []byte) (int, error)  { return t.Buffer.Read(b) }
func (t *bufferConn) Write(b []byte) (int, error) { return t.Buffer.Write(b) }

// All written data arrives, and a short write that repeats the previous short write takes one byte.
func TestDedupConn(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var wire bufferConn
		var all, last []byte
		out := &dedupConn{Conn: &wire}
		for range 20 {
			length := rapid.SampledFrom([]int{0, 1, 300, shortWrite, shortWrite + 1, 5000}).Draw(t, "length")
			b, before := bytes.Repeat([]byte{rapid.ByteMax(1).Draw(t, "byte")}, length), wire.Len()
			if n, err := out.Write(b); n != length || err != nil {
				t.Fatalf("wrote %d of %d: %v", n, length, err)
			}
			if all = append(all, b...); length > 0 && length <= shortWrite {
				if took := wire.Len() - before; bytes.Equal(b, last) != (took == 1) {
					t.Fatalf("%d bytes took %d", length, took)
				}
				last = bytes.Clone(b)
			}
			clear(b) // Raft reuses its buffer
		}
		if err := iotest.TestReader(&dedupConn{Conn: &wire}, all); err != nil {
			t.Fatal(err)
		}
	})
}

// No input byte expands to more than one short write.
func FuzzDedupConn(f *testing.F) {
	for _, seed := range []string{"\x00", "\x02ab\x00\x00", "\x05ab", "\xff\xff\xff\xff\xff\x01", "\x81\x08long"} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		if n, _ := io.Copy(io.Discard, &dedupConn{Conn: &bufferConn{Buffer: *bytes.NewBuffer(b)}}); n > int64(len(b))*shortWrite {
			t.Errorf("%d bytes became %d", len(b), n)
		}
	})
}
