//go:build kernel

package linux

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/google/nftables"
	"github.com/mdlayher/netlink"
	"github.com/sirupsen/logrus/hooks/test"
	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// dropReplies returns a socket option that makes the kernel discard the replies for which a filter returns 0.
func dropReplies(filter ...bpf.Instruction) nftables.SockOption {
	return func(c *netlink.Conn) error {
		program, err := bpf.Assemble(filter)
		if err != nil {
			return err
		}
		return c.SetBPF(program)
	}
}

// dropAcks discards the replies that report success. Their error code, which follows the header, is 0.
var dropAcks = dropReplies(
	bpf.LoadAbsolute{Off: unix.NLMSG_HDRLEN, Size: 4},
	bpf.JumpIf{Cond: bpf.JumpEqual, Val: 0, SkipFalse: 1},
	bpf.RetConstant{Val: 0},
	bpf.RetConstant{Val: 1 << 20},
)

// TestLinuxBatchWithOneReply simulates a single error as the only reply to a batch of 1,001 messages, which is what the
// kernel sends when it runs out of memory.
func TestLinuxBatchWithOneReply(t *testing.T) {
	t.Parallel()
	dialer := nftconn.Dialer{Timeout: 2 * time.Second, Options: []nftables.SockOption{dropAcks}}
	space := lantest.NewNamespace(t)
	lantest.Await(t, "the transaction fails with the kernel's error", func() error {
		err := space.In(func() error {
			return dialer.Transact(func(conn *nftconn.Conn) error {
				table := conn.AddTable(&nftables.Table{Name: "test", Family: nftables.TableFamilyINet})
				for i := range 999 {
					conn.AddChain(&nftables.Chain{Table: table, Name: fmt.Sprint("chain", i)})
				}
				conn.DelTable(&nftables.Table{Name: "missing", Family: nftables.TableFamilyINet})
				return nil
			})
		})
		if !errors.Is(err, unix.ENOENT) || strings.Contains(err.Error(), "\n") {
			return fmt.Errorf("got %w, want one line with ENOENT", err)
		}
		return nil
	})
}

// TestLinuxMissingReplies checks that Do and Dump fail if nftables does not reply, and that the next call works.
func TestLinuxMissingReplies(t *testing.T) {
	t.Parallel()
	log, _ := test.NewNullLogger()
	var k *Kernel
	if err := lantest.NewNamespace(t).In(func() (err error) { k, err = Open(Config{Log: log}); return err }); err != nil {
		t.Fatal(err)
	}
	defer k.Close()
	want := kernel.State{}
	want.Put(kernel.Guard{Dev: "is-v1", Rule: kernel.DropInput})
	ops, healthy := kernel.Diff(kernel.State{}, want, kernel.Options{}), k.nft

	k.nft = nftconn.Dialer{Timeout: 500 * time.Millisecond, Options: []nftables.SockOption{dropAcks}}
	if err := k.Do(t.Context(), ops); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("Do without acknowledgements: got %v, want a timeout", err)
	}
	k.nft.Options = []nftables.SockOption{dropReplies(bpf.RetConstant{Val: 0})}
	if _, err := k.Dump(t.Context()); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("Dump without replies: got %v, want a timeout", err)
	}

	k.nft = healthy
	if err := k.Do(t.Context(), ops); err != nil {
		t.Fatal(err)
	}
	have, err := k.Dump(t.Context())
	if left := kernel.Diff(have, want, kernel.Options{}); err != nil || len(left) > 0 {
		t.Errorf("after the replies returned: %v, %v", left, err)
	}
}
