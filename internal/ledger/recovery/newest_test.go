package recovery

import (
	"crypto/ed25519"
	"encoding/json"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// The newest copy is extended with the tail of a voter's log, unless that log has diverged from the copy.
func TestNewest(t *testing.T) {
	log := func(commands ...cluster.Command) (*cluster.State, []rules.Entry) {
		r, all := rules.New(), []rules.Entry(nil)
		for i, c := range commands {
			b, err := json.Marshal(c)
			if err != nil {
				t.Fatal(err)
			}
			e := rules.Entry{Index: uint64(i + 2), Command: b}
			r, _, _ = e.Apply(r, rules.Version)
			all = append(all, e)
		}
		return r, all
	}
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)).Public().(ed25519.PublicKey)
	id := cluster.HostIDOf(key)
	hello := func(name string) cluster.Command {
		return cluster.Command{Host: id, Hello: &cluster.Hello{PublicKey: key, Name: name, Nonce: uint64(len(name))}}
	}
	found := cluster.Command{Host: id, Bootstrap: &cluster.Bootstrap{Cluster: "c1"}}
	at := func(name string, commands ...cluster.Command) rpc.Inventory {
		r, _ := log(commands...)
		return rpc.Inventory{Host: cluster.Host{ID: cluster.HostID(name), Name: name}, State: r}
	}
	tail := func(c rpc.Inventory, term uint64, commands ...cluster.Command) rpc.Inventory {
		_, all := log(commands...)
		i := slices.IndexFunc(all, func(e rules.Entry) bool { return e.Index > c.State.Index })
		c.Tail, c.Term = all[max(i, 0):], term
		return c
	}
	for _, tt := range []struct {
		name   string
		all    []rpc.Inventory
		index  uint64
		source string
	}{
		{"the newest copy", []rpc.Inventory{at("a", found), at("b", found, hello("x")), at("c", found)}, 3, "b"},
		{"the tail of the same host", []rpc.Inventory{tail(at("a", found), 1, found, hello("x"), hello("xx")), at("b", found)}, 4, "a"},
		{"the tail of another host", []rpc.Inventory{tail(at("a", found), 1, found, hello("x"), hello("xx")), at("b", found, hello("x"))}, 4, "b and the Raft log of a"},
		{"a log that diverged", []rpc.Inventory{tail(at("a", found), 1, found, hello("y"), hello("yy"), hello("yyy")), at("b", found, hello("xx"))}, 3, "b"},
		{"a log that is behind", []rpc.Inventory{tail(at("a", found), 1, found, hello("x")), at("b", found, hello("x"), hello("xx"))}, 4, "b"},
		{"the tail with the later term wins", []rpc.Inventory{
			tail(at("a", found), 1, found, hello("x"), hello("xx"), hello("xxx")), tail(at("b", found), 2, found, hello("x")),
		}, 3, "a and the Raft log of b"},
	} {
		got, source := newest(tt.all)
		if got.Index != tt.index || source != tt.source {
			t.Errorf("%s: index %d of %s, want %d of %s", tt.name, got.Index, source, tt.index, tt.source)
		}
	}
}
