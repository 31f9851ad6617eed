package ledger

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/ledger/autopilot"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
)

// breakpoint blocks a leader at one step of a change of the voters.
type breakpoint struct {
	reached chan struct{}
	resume  func()
}

// breakAt blocks the host when it first logs a message about an action. It must be called before the host starts.
func (n *node) breakAt(action autopilot.Action, message string) breakpoint {
	reached, resumed := make(chan struct{}), make(chan struct{})
	block := sync.OnceFunc(func() {
		close(reached)
		<-resumed
	})

	n.onLog = func(e *logrus.Entry) {
		if e.Message == message && e.Data["change"] == string(action) {
			block()
		}
	}

	b := breakpoint{reached, sync.OnceFunc(func() { close(resumed) })}
	n.t.Cleanup(b.resume)
	return b
}

// await waits until the leader has reached the breakpoint.
func (b breakpoint) await(t *testing.T) {
	t.Helper()

	select {
	case <-b.reached:
	case <-time.After(waitTimeout):
		t.Fatal("the leader did not reach the breakpoint")
	}
}

// grow starts a sole voter with a breakpoint, and two further hosts.
func grow(t *testing.T, action autopilot.Action, message string) ([]*node, breakpoint) {
	t.Helper()

	nodes, join := hosts(t, 3)
	b := nodes[0].breakAt(action, message)
	for _, n := range nodes {
		n.timing = stableTiming
		n.startFast(join[0]).fresh()
	}

	return nodes, b
}

// without returns the servers except those of one host.
func without(servers []Server, n *node) []Server {
	return slices.DeleteFunc(slices.Clone(servers), func(s Server) bool { return s.Host == n.id() })
}

// keepsLog checks that the host still runs the given server after it has had time to discard its log.
func (n *node) keepsLog(server string) {
	n.t.Helper()

	time.Sleep(time.Second)
	if got := n.server.ID(); got != server {
		n.t.Fatalf("%s runs the server %q, want %q", n.name, got, server)
	}
}

// A follower may discard its log if an update omits its server. An update must therefore list a server
// as soon as its addition is committed.
func TestUpdateListsNewServer(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, b := grow(t, autopilot.Add, "changed the voters")
		b.await(t)
		lead := nodes[0]
		client := newNode(t, "observer").start().peers.Client

		var first rpc.Update
		errReceived := errors.New("received an update")
		req := rpc.FollowRequest{Cluster: lead.ID(), Version: rules.Version}
		err := rpc.Follow.Call(t.Context(), client, lead.addr, req, func(u rpc.Update) error {
			first = u
			return errReceived
		})
		if !errors.Is(err, errReceived) {
			t.Fatal(err)
		}

		if want := lead.self.Replica().Committed(); first.Committed != want || len(first.Servers) != 2 {
			t.Errorf("the update has the servers %v at %+v, want two servers at %+v", first.Servers, first.Committed, want)
		}
	})
}

// A list that is older than the follower's server is no reason to delete a log, even with a current position.
func TestOutdatedListKeepsLog(t *testing.T) {
	t.Parallel()

	for name, ahead := range map[string]rpc.Position{
		"same position": {},
		"later index":   {Index: 1},
		"later term":    {Term: 1, Index: 1},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				nodes, _ := assembleWith(t, 3, stableTiming)
				voter := others(nodes, leaderOf(t, nodes))[0]
				server, end := voter.server.ID(), voter.self.Replica().End()

				committed := rpc.Position{Term: end.Term + ahead.Term, Index: end.Index + ahead.Index}
				if err := voter.server.CheckMembership(voter.State(), without(voter.peers.Servers(), voter), committed); err == nil {
					t.Error("the follower does not ask for a new list")
				}

				voter.keepsLog(server)
			})
		})
	}
}

// A request to create a log can be delayed until the leader has repeated it and added the resulting server.
func TestDelayedEnlistKeepsLog(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, _ := assembleWith(t, 3, stableTiming)
		lead := leaderOf(t, nodes)
		voter := others(nodes, lead)[0]
		server, r := voter.server.ID(), lead.self.Replica()

		req := rpc.CreateServerRequest{Cluster: lead.ID(), Gen: r.Gen, Term: r.Committed().Term, Servers: without(lead.peers.Servers(), voter)}
		if _, err := rpc.CreateServer.Call(t.Context(), lead.peers.Client, voter.addr, req); err == nil {
			t.Error("the voter accepted the request")
		}

		voter.keepsLog(server)
	})
}

// A voter that resigns deletes its log only after its removal, even if its list of servers is older than its server.
func TestResignWithOutdatedList(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, b := grow(t, autopilot.Remove, "changing the voters")
		awaitVoters(t, nodes, 3)
		voter := nodes[1]
		server := voter.server.ID()
		voter.peers.SetServers(without(voter.peers.Servers(), voter))

		ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
		defer cancel()
		resigned := make(chan error, 1)
		go func() { resigned <- voter.Resign(ctx) }()

		b.await(t)
		voter.keepsLog(server)
		b.resume()

		if err := <-resigned; err != nil {
			t.Error(err)
		}
	})
}

// The non-voters lose their logs after the leader has decided to promote one of them.
// The promotion would leave the leader without a quorum.
func TestLostLogIsNotPromoted(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, b := grow(t, autopilot.Promote, "changing the voters")
		b.await(t)
		for _, n := range nodes[1:] {
			if err := n.server.ReplaceLog(t.Context(), storage.DeleteLog); err != nil {
				t.Fatal(err)
			}
		}

		b.resume()

		awaitVoters(t, nodes, 3).must(attach(pool))
	})
}

// A promotion that cannot be committed increases the quorum, although no leader ever reports the new voter. All hosts
// must count that voter, including those without a log.
func TestUncommittedPromotionIsCounted(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, _ := assembleWith(t, 4, stableTiming)
		lead, client := leaderOf(t, nodes), clientOf(t, nodes)
		dead := others(nodes, lead, client)[0]
		dead.crash()

		lostLog := raft.ServerID(string(client.id()) + ".lost")
		if err := lead.self.Replica().AddVoter(t.Context(), lostLog); err == nil {
			t.Fatal("the promotion was committed")
		}

		for _, n := range others(nodes, dead) {
			n.await("it reports the missing voter", func() bool {
				s := n.Status()
				return s.Condition == NoQuorum && s.Quorum == Quorum{Voters: 4, Needed: 3, Reachable: 2}
			})

			want := "2/4 voters reachable (" + dead.name
			if _, err := n.Propose(t.Context(), attach(pool)); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: the error %v does not contain %q", n.name, err, want)
			}
		}
	})
}
