//go:build kernel

package nftconn

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// TestSmallBuffers checks the errors of transactions that exceed the buffers of a user namespace with default sysctls.
func TestSmallBuffers(t *testing.T) {
	const limit = 212992

	shrink := func(socket *netlink.Conn) error {
		return errors.Join(socket.SetReadBuffer(limit), socket.SetWriteBuffer(limit))
	}
	dialer := Dialer{Timeout: time.Minute, Options: []nftables.SockOption{shrink}}

	for rules, want := range map[int]error{1000: unix.ENOBUFS, 10000: unix.EMSGSIZE} {
		chain := ruleset.Chain{Name: "long"}
		for range rules {
			chain.Add([]expr.Any{&expr.Counter{}})
		}

		err := lantest.NewNamespace(t).In(func() error {
			return dialer.Transact(func(c *Conn) error {
				return c.Replace(&nftables.Table{Name: "test", Family: nftables.TableFamilyINet}, ruleset.Ruleset{Chains: []ruleset.Chain{chain}})
			})
		})
		if !errors.Is(err, want) || !strings.Contains(err.Error(), "raise net.core.rmem_max") {
			t.Errorf("%d rules: got %v, want %v with the remedy", rules, err, want)
		}
	}
}
