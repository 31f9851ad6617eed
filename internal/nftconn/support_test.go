//go:build kernel

package nftconn

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

var testDialer = Dialer{Timeout: 10 * time.Second}

// Trials tell the types that the kernel has from those that it lacks, and commit nothing.
func TestTrials(t *testing.T) {
	t.Parallel()

	err := lantest.NewNamespace(t).In(func() error {
		c, err := testDialer.Dial()
		if err != nil {
			return err
		}
		defer c.Close()

		before, _ := c.generation()

		for _, name := range []string{"counter", "fib", "immediate", "lookup", "masq", "nat", "notrack", "numgen", "unknown"} {
			if got := c.lacksExpression(nftables.TableFamilyINet, name); got != (name == "unknown") {
				t.Errorf("the kernel lacks the expression %s: %t", name, got)
			}
		}

		for _, kind := range []nftables.ChainType{nftables.ChainTypeFilter, nftables.ChainTypeNAT, "unknown"} {
			if got := c.lacksChainType(nftables.TableFamilyINet, kind); got != (kind == "unknown") {
				t.Errorf("the kernel lacks the chain type %s: %t", kind, got)
			}
		}

		after, err := c.generation()
		if after != before {
			t.Errorf("the generation went from %d to %d", before, after)
		}

		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

// A failure that no missing module explains still says what went wrong, and keeps its error number.
func TestExplainOtherFailures(t *testing.T) {
	t.Parallel()

	for _, c := range []struct {
		statement expr.Any
		cause     error
		text      string
	}{
		{&expr.Masq{}, unix.EOPNOTSUPP, "a statement in that hook"},
		{&expr.Verdict{Kind: expr.VerdictJump, Chain: "missing"}, unix.ENOENT, "no longer exists"},
	} {
		err := lantest.NewNamespace(t).In(func() error {
			return testDialer.Transact(func(conn *Conn) error {
				table := conn.AddTable(&nftables.Table{Name: "test", Family: nftables.TableFamilyINet})
				chain := conn.AddChain(&nftables.Chain{
					Table: table, Name: "input", Type: nftables.ChainTypeFilter, Hooknum: nftables.ChainHookInput, Priority: nftables.ChainPriorityFilter,
				})
				conn.AddRule(&nftables.Rule{Table: table, Chain: chain, Exprs: []expr.Any{c.statement}})

				return nil
			})
		})

		if !errors.Is(err, c.cause) || !strings.Contains(err.Error(), c.text) {
			t.Errorf("got %v, want %v with %q", err, c.cause, c.text)
		}
	}
}
