package ledger

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/ledgertest"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

func memoryInUse() int64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc + m.StackInuse)
}

// TestThousandFollowers connects 1,000 followers to one leader at once, which exceeds the limit on concurrent
// handshakes, and checks that all of them receive each entry. The test measures memory, so it is not parallel.
func TestThousandFollowers(t *testing.T) {
	simulateAlone(t, func(t *testing.T) {
		const count = 1000
		lead := newNode(t, "leader").start().fresh()
		lead.must(attach(pool))
		ctx, cancel := context.WithCancel(t.Context())
		var tasks sync.WaitGroup
		defer tasks.Wait()
		defer cancel()

		before := memoryInUse()
		start := lead.State()
		req := rpc.FollowRequest{Cluster: lead.ID(), Gen: start.Gen, Index: start.Index, Version: rules.Version, Pieces: true, Incremental: true}
		received := make([]atomic.Uint64, count)
		for i := range count {
			tr, err := transport.Listen(transport.Config{
				Address: nextAddr(), Secret: []byte("secret"), Identity: ledgertest.KeyOf(i), Log: lead.logger(), Cluster: transport.OpenCluster(lead.ID()),
				Network: &underlay,
			})
			if err != nil {
				t.Fatal(err)
			}
			tasks.Go(func() { _ = tr.Run(ctx) })
			tasks.Go(func() {
				for ctx.Err() == nil {
					_ = rpc.Follow.Call(ctx, &rpc.Client{Transport: tr}, lead.addr, req, func(u rpc.Update) error {
						index := start.Index
						for _, e := range u.Entries {
							index = e.Index
						}
						received[i].Store(max(index, received[i].Load()))
						return nil
					})
					notify.Wait(ctx, nil, peers.Pause())
				}
			})
		}
		allReceived := func(index uint64) func() bool {
			return func() bool {
				for i := range received {
					if received[i].Load() < index {
						return false
					}
				}
				return true
			}
		}
		lead.await("all followers are connected", allReceived(start.Index))
		each := (memoryInUse() - before) / int64(count)
		t.Logf("both ends of a stream and the follower's transport use %d kB", each>>10)
		if each > 512<<10 {
			t.Errorf("each follower uses %d kB", each>>10)
		}
		const entries = 10
		for range entries {
			lead.await("all followers have the entry", allReceived(lead.must(grant(pool)).Index))
		}
	})
}

// TestStalledFollower fills the socket buffers of a follower that does not read, and checks that another follower still
// receives each entry.
func TestStalledFollower(t *testing.T) {
	// Together, the entries have three times the size of the buffer of a connection in package memnet.
	const entries, entrySize = 24, 128 << 10

	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		lead, healthy := nodes[0].start().fresh(), nodes[1].start(join[0]).fresh()
		client := newNode(t, "stalled").start().peers.Client

		stalled, ended := make(chan struct{}), make(chan error, 1)
		stalling, resume := context.WithCancel(t.Context())
		defer resume()

		errBatched := errors.New("the leader had to hold entries back")
		go func() {
			stall := sync.OnceFunc(func() {
				close(stalled)
				<-stalling.Done()
			})

			req := rpc.FollowRequest{Cluster: lead.ID(), Version: rules.Version}
			ended <- rpc.Follow.Call(t.Context(), client, lead.addr, req, func(u rpc.Update) error {
				if stall(); len(u.Entries) > entries/4 {
					return errBatched
				}
				return nil
			})
		}()

		select {
		case <-stalled:
		case err := <-ended:
			t.Fatal(err)
		case <-time.After(waitTimeout):
			t.Fatal("the follower received no update")
		}

		for range entries { // The FSM rejects these commands, but they are still log entries.
			ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
			res, err := lead.self.Replica().Propose(ctx, cluster.Command{Host: lead.id(), Hello: &cluster.Hello{Name: strings.Repeat("x", entrySize)}})
			if err == nil {
				err = healthy.Await(ctx, res.Index)
			}
			cancel()

			if err != nil {
				t.Fatal(err)
			}
		}

		resume()

		select {
		case err := <-ended:
			// On a slow machine, the leader may already have closed the connection.
			if !errors.Is(err, errBatched) && !strings.Contains(fmt.Sprint(err), "connection lost") {
				t.Errorf("the stream to the stalled follower failed: %v", err)
			}
		case <-time.After(waitTimeout):
			t.Error("the stream to the stalled follower never blocked")
		}
	})
}
