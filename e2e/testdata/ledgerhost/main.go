// Ledgerhost runs the ledger of one host on a loopback address. It compiles in the current tree and in the tree of release 0.4.0.
//
// Usage: ledgerhost DIRECTORY NAME ADDRESS [JOIN...]
//
// It answers each line of its input with one line of JSON. The line "change" first commits a change of the cluster state. At the end
// of its input, the host stops gracefully.
package main

import (
	"bufio"
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/json"
	"net/netip"
	"os"
	"path/filepath"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// membership gives the transport the cluster ID of the ledger.
type membership struct {
	transport.OpenCluster
	ledger *ledger.Ledger
}

func (m *membership) ID() cluster.ID { return m.ledger.ID() }

func must[T any](v T, err error) T {
	if err != nil {
		logrus.Fatal(err)
	}
	return v
}

func main() {
	dir, name, at := os.Args[1], os.Args[2], netip.MustParseAddrPort(os.Args[3])
	seed := sha256.Sum256([]byte(name))
	key, log, m := ed25519.NewKeyFromSeed(seed[:]), logrus.WithField("host", name), &membership{}
	t := must(transport.Listen(transport.Config{Address: at, Secret: []byte("secret"), Identity: key, Log: log, Cluster: m}))
	l := must(ledger.Open(ledger.Config{
		Transport: t, DB: must(bbolt.Open(filepath.Join(dir, "state.db"), 0o600, nil)), Dir: filepath.Join(dir, "raft"),
		Host: t.Host(), Join: os.Args[4:], Log: log, Timing: ledger.Timing{Election: 2 * time.Second, Stable: time.Second},
		Self: cluster.Hello{PublicKey: key.Public().(ed25519.PublicKey), Name: name, VTEP: at.Addr(), Address: at},
	}))
	m.ledger = l
	ctx, stop := context.WithCancel(context.Background())
	go t.Run(context.Background())
	go func() {
		defer stop()
		for in := bufio.NewScanner(os.Stdin); in.Scan(); {
			var reply struct {
				Status    ledger.Status
				Leads     bool
				Parent    netip.AddrPort
				Committed uint64
			}
			if in.Text() == "change" {
				res, err := l.Propose(ctx, cluster.Command{AttachPool: &cluster.AttachPool{Prefix: netip.MustParsePrefix("10.1.0.0/16")}})
				if reply.Committed = res.Index; err != nil {
					log.Warn(err)
				}
			}
			if old, ok := any(l).(interface{ Parent() netip.AddrPort }); ok {
				reply.Parent = old.Parent()
			}
			reply.Status = l.Status()
			reply.Leads = reply.Status.Leader == t.Host()
			os.Stdout.Write(append(must(json.Marshal(reply)), '\n'))
		}
	}()
	if err := l.Run(ctx); err != nil {
		log.Fatal(err)
	}
}
