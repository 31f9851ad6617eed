package ledger

import (
	"errors"
	"fmt"
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestProposeAll(t *testing.T) {
	simulate(t, func(t *testing.T) {

		nodes, join := hosts(t, 2)
		for _, n := range nodes {
			n.start(join...)
		}

		for i, n := range nodes { // the leader and another host
			key := n.fresh().must(attach(fmt.Sprintf("10.%d.0.0/24", i))).Pool.Key

			var cmds []cluster.Command
			for a := key.Prefix.Addr().Next(); len(cmds) < 128; a = a.Next() {
				cmds = append(cmds, cluster.Command{Reserve: &cluster.Reserve{Pool: key, Addr: a}})
			}

			valid := cmds[10].Reserve.Addr
			cmds[10].Reserve.Addr = netip.MustParseAddr("192.0.2.1")

			accepted, latest, err := n.ProposeAll(t.Context(), cmds[:20])
			if why, ok := errors.AsType[*cluster.Refusal](err); !ok || why.Code != cluster.OutOfRange || accepted != 10 {
				t.Errorf("%s: %d commands were accepted before %v, want 10 and a refusal", n.name, accepted, err)
			}
			if got := len(latest.Pool.Reserved); got != 19 {
				t.Errorf("%s: the result has %d reservations, want all 19 of the batch", n.name, got)
			}

			cmds[10].Reserve.Addr = valid

			accepted, latest, err = n.ProposeAll(t.Context(), cmds)
			if err != nil || accepted != len(cmds) || len(latest.Pool.Reserved) != len(cmds) {
				t.Errorf("%s: %d commands have reserved %d addresses: %v", n.name, accepted, len(latest.Pool.Reserved), err)
			}
			if got := n.State().Version; got != 0 {
				t.Errorf("the log has version %d", got)
			}
		}
	})
}
